/** Tests that zeroes take no space in a thin volume, and free none that the operator has reserved. */

import { execFileSync } from "node:child_process";
import {
  closeSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from "vitest";
import { openUngated } from "../../../node/data/attachment/copy-attachment.ts";
import { enlarge } from "../../../node/data/domains/changes/resize-vbd.ts";
import { reserveAsBefore } from "../../../node/data/restore/fetch-disks.ts";
import type { PlannedDisk } from "../../../node/data/restore/restore-plan.ts";
import { writeBlocks } from "../../../node/data/transfer/copy.ts";
import { dataBytesOf, mappedBytesIn } from "../../../node/hypervisors/kernel/data-bytes.ts";
import {
  attachLoop,
  detachLoop,
  forgetLoop,
  refusesDiscards,
} from "../../../node/hypervisors/kernel/loop-device.ts";
import { DeviceZeroes } from "../../../storage/blocks/device-zeroes.ts";
import { writeFully } from "../../../storage/files/byte-file.ts";
import { sectorsTaken, sysfsOf } from "../../../storage/files/device-number.ts";
import { threadsOfOpen } from "../../../storage/files/disk-threads.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { expectSameBytes, pattern } from "../../contract/block-store.contract.ts";
import { hasLoopDevices, loopDeviceOn } from "../../loop-devices.ts";

const MIB = 1 << 20;
const SIZE = 8 * MIB;
const folder = mkdtempSync(join(tmpdir(), "sojourn.space-"));
afterAll(() => rmSync(folder, { recursive: true }));

/** Makes a file that begins with data. The rest is a hole. */
function fileWith(name: string, dataBytes: number): string {
  const path = join(folder, name);
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, pattern(dataBytes, 1));
  truncateSync(path, SIZE);
  return path;
}

/** Writes zeroes as a migration or a recovery point does: a short run, and a long one. */
async function zeroAll(path: string): Promise<void> {
  const store = openUngated({ path, sizeBytes: SIZE });
  const zeroes = [
    { start: 0, count: 16 },
    { start: 16, count: SIZE / 4096 - 16 },
  ];
  await writeBlocks(store, { runs: [], zeroes, data: new Uint8Array(0) });
  await store.flush();
  await store.close();
  expect(readFileSync(path).equals(Buffer.alloc(SIZE))).toBe(true);
}

describe("files", () => {
  it("zeroes keep the space of a preallocated file, also after it was enlarged", async () => {
    const path = fileWith("full.raw", SIZE);
    await zeroAll(path);
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(SIZE);
    enlarge(path, 2 * SIZE);
    expect(occupiedBytes(path)).toBeGreaterThanOrEqual(2 * SIZE);
  });

  it.each([
    ["sparse.raw", SIZE / 2],
    ["vbds/d/vda.raw", SIZE],
    ["sojourn-d-vda.img", SIZE],
  ])("zeroes free the space of %s, which is sparse or Sojourn's own", async (name, dataBytes) => {
    const path = fileWith(name, dataBytes);
    await zeroAll(path);
    enlarge(path, 2 * SIZE);
    expect(occupiedBytes(path)).toBeLessThan(MIB);
  });

  it.each([SIZE, MIB])(
    "a restored file is preallocated only if the former one was (%i)",
    async (dataBytes) => {
      const [place, staged] = [fileWith("former.raw", dataBytes), fileWith("staged.raw", 0)];
      const disk = { name: "vda", format: "raw", present: {}, place, staged, isFixed: false } as PlannedDisk;
      expect(await reserveAsBefore([disk], new AbortController().signal)).toEqual([]);
      expect(occupiedBytes(staged) >= SIZE).toBe(dataBytes === SIZE);
    },
  );
});

it("a thin volume's status gives its mapped bytes; that of a failed one gives none", () => {
  expect(mappedBytesIn("0 2097152 thin 256 1023\n")).toBe(256 * 512);
  expect(mappedBytesIn("0 2097152 thin 0 -\n")).toBe(0);
  expect(mappedBytesIn("0 2097152 thin Fail\n")).toBeUndefined();
});

describe.skipIf(!hasLoopDevices())("devices", () => {
  // A loop device on ramfs is like a thin volume: sparse, and without the command to write zeroes.
  const pool = join(folder, "pool");
  beforeAll(() => {
    mkdirSync(pool);
    execFileSync("mount", ["-t", "ramfs", "pool", pool]);
    return () => void execFileSync("umount", ["--lazy", pool]);
  });

  it("zeroes for a thin volume overwrite only its blocks with data", async () => {
    using device = loopDeviceOn(fileWith("pool/first", MIB));
    const before = sectorsTaken(sysfsOf(device.path))!;
    await zeroAll(device.path);
    expect((sectorsTaken(sysfsOf(device.path))! - before) * 512).toBe(MIB);
  });

  it("zeroes take no space on a device that can write zeroes, but not discard", async () => {
    const file = fileWith("undiscarding", MIB);
    const device = await attachLoop(file);
    onTestFinished(() => detachLoop(device).then(() => forgetLoop(device)));
    await zeroAll(device);
    expect(occupiedBytes(file)).toBeLessThan(2 * MIB);
  });

  it("zeroes for a thin volume replace unflushed writes, at any alignment, and a trim loses none", async () => {
    using device = loopDeviceOn(fileWith("pool/second", 0));
    const store = openUngated({ path: device.path, sizeBytes: SIZE });
    const model = pattern(SIZE, 2);
    await store.write(0, model);
    await store.trim(6 * MIB, MIB);
    for (const [offset, length] of [
      [5000, 10],
      [8191, 8194],
      [MIB + 1, 3 * MIB + 77],
    ] as const) {
      await store.writeZeroes(offset, length, { mayUnmap: true });
      model.fill(0, offset, offset + length);
    }
    await store.flush();
    await store.close();
    expectSameBytes(readFileSync(join(pool, "second")), model);
  });

  it.each(["discarding", "pool/refusing"])(
    "a range is zero after a discard on the %s device",
    async (name) => {
      const file = fileWith(name, SIZE);
      using device = loopDeviceOn(file);
      const fd = openSync(device.path, "r+");
      const zeroes = new DeviceZeroes(
        { fd, threads: threadsOfOpen(fd), write: async (offset, data) => writeFully(fd, offset, data) },
        { mayDiscard: true },
      );
      await zeroes.zero(MIB, 7 * MIB);
      await zeroes.close();
      closeSync(fd);
      expectSameBytes(readFileSync(device.path), pattern(SIZE, 1).fill(0, MIB));
      // A loop device on which an earlier user has turned discards off stays so.
      if (!refusesDiscards(device.path)) expect(occupiedBytes(file)).toBeLessThan(2 * MIB);
    },
  );

  it.each([SIZE, MIB])("zeroes free a loop device's file only if it is sparse (%i)", async (dataBytes) => {
    const file = fileWith("backing", dataBytes);
    using device = loopDeviceOn(file);
    expect(await dataBytesOf([device])).toBe(dataBytes);
    await zeroAll(device.path);
    const isKept = dataBytes === SIZE || refusesDiscards(device.path);
    expect(Math.floor(occupiedBytes(file) / MIB) * MIB).toBe(isKept ? dataBytes : 0);
  });
});
