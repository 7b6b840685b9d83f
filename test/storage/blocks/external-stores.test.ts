/** Tests the stores on an external disk, where each write runs on a thread. */

import { randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, statSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, test } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { Cut } from "../../../storage/blocks/cut.ts";
import { CutStore } from "../../../storage/blocks/cut-store.ts";
import { DeviceBlockStore } from "../../../storage/blocks/device-block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { ScratchStore } from "../../../storage/blocks/scratch-store.ts";
import { DiskThreads, onExternalFileSystem, setHome } from "../../../storage/files/disk-threads.ts";
import {
  blockStoreContract,
  bytesOf,
  expectSameBytes,
  pattern,
} from "../../contract/block-store.contract.ts";

const MIB = 1 << 20;
const sizeBytes = 4 * MIB;
const folder = mkdtempSync(join(tmpdir(), "sojourn-external-"));
afterAll(() => rmSync(folder, { recursive: true }));
setHome("/proc");

function newFile(bytes: number): string {
  const path = join(folder, randomUUID());
  writeFileSync(path, "");
  truncateSync(path, bytes);
  return path;
}

function cutOf(store: CutStore): Cut {
  return store.cut(BlockBitmap.full(blockCountOf(store.sizeBytes)), { file: newFile(0), mayAdd: () => true });
}

blockStoreContract("external file", async (options) => FileBlockStore.open(newFile(options.sizeBytes)));
blockStoreContract("external device", async (options) => DeviceBlockStore.open(newFile(options.sizeBytes)));

test("each open reports the file system, because its device number may be another's by now", async () => {
  const path = newFile(MIB);
  await FileBlockStore.open(path).close();
  const reported: number[] = [];
  onExternalFileSystem((device) => reported.push(device));
  await FileBlockStore.open(path).close();
  expect(reported).toContain(statSync(path).dev);
});

describe.each<[string, (path: string) => BlockStore]>([
  ["file", (path) => FileBlockStore.open(path)],
  ["device", (path) => DeviceBlockStore.open(path)],
  ["qcow2 file", (path) => Qcow2FileStore.open(path, { sizeBytes })],
])("an external %s", (_, open) => {
  const [long, short] = [pattern(MIB, 1), pattern(5000, 2)];
  /** Each change takes more steps than the next, which would overtake it. */
  const change = (store: BlockStore): unknown[] => [
    store.write(MIB, long),
    store.write(2 * MIB, long),
    store.writeZeroes(2 * MIB, 9000, { mayUnmap: true }),
    store.write(2 * MIB + 4000, short),
  ];
  const expected = Buffer.concat(
    [Buffer.alloc(MIB), long, Buffer.alloc(4000), short, long.subarray(9000)],
    sizeBytes,
  );

  test("lets writes land in the order of their calls, and a read sees them all", async () => {
    const store = open(newFile(sizeBytes));
    const changes = change(store);
    expect(changes).not.toContain(undefined);
    expectSameBytes(await bytesOf(store), expected);
    await store.close();
  });

  test.each(["flush", "close"] as const)("ends a %s only after the writes in flight", async (operation) => {
    const path = newFile(sizeBytes);
    const store = open(path);
    change(store);
    await store[operation]();
    expectSameBytes(readFileSync(path), expected);
    await store.close();
  });
});

test("an external qcow2 file reads as zeroes beyond its end, and zeroes do not lengthen it", async () => {
  const path = newFile(MIB + 512);
  const store = Qcow2FileStore.open(path, { sizeBytes });
  await store.writeZeroes(MIB, 2 * MIB, { mayUnmap: false });
  expectSameBytes(await bytesOf(store), new Uint8Array(sizeBytes));
  expect(statSync(path).size).toBe(MIB + 512);
  await store.close();
});

test("two writes in flight cannot give an external qcow2 file a data file between them", async () => {
  const store = Qcow2FileStore.open(newFile(0), { sizeBytes });
  const headerLength = store.write(100, Uint8Array.of(0, 0, 2, 0));
  await expect(store.write(512, Buffer.from("DATA"))).rejects.toThrow("data file");
  await headerLength;
  await store.close();
});

test("a snapshot keeps the old contents, and no write overtakes one that waits for their copy", async () => {
  const store = new CutStore(FileBlockStore.open(newFile(sizeBytes)));
  const before = pattern(sizeBytes, 1);
  await store.write(0, before);
  const cut = cutOf(store);
  const writes = [store.write(0, pattern(8192, 2)), store.write(0, pattern(4096, 3))];
  const kept = new Uint8Array(sizeBytes);
  await cut.read(0, kept);
  expectSameBytes(kept, before);
  writes.push(store.write(MIB, pattern(8192, 2)), cut.end(), store.write(MIB, pattern(4096, 3)));
  await Promise.all(writes);
  const after = await bytesOf(store);
  for (const offset of [0, MIB]) expectSameBytes(after.subarray(offset, offset + 4096), pattern(4096, 3));
  await store.close();
});

test("an external scratch file keeps two writes to parts of one block, and the block's rest", async () => {
  const base = FileBlockStore.open(newFile(8192));
  const expected = pattern(8192, 1);
  await base.write(0, expected);
  const store = new ScratchStore(base, newFile(0));
  await Promise.all([10, 500].map((offset) => store.write(offset, pattern(20, 2))));
  for (const offset of [10, 500]) expected.set(pattern(20, 2), offset);
  expectSameBytes(await bytesOf(store), expected);
  await Promise.all([store.close(), base.close()]);
});

test("disks that hang take few threads, and another disk still gets one", async () => {
  const end = Promise.withResolvers<void>();
  const taken = [0, 0, 0, 0];
  const calls = taken.flatMap((_, disk) => {
    const threads = new DiskThreads();
    const call = (): Promise<void> => {
      taken[disk]!++;
      return end.promise;
    };
    return Array.from({ length: 20 }, () => threads.run(call));
  });
  expect(await new DiskThreads().run(async () => "done")).toBe("done");
  expect(taken).toEqual([6, 6, 4, 1]);
  end.resolve();
  await Promise.all(calls);
});
