import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { VolatileDisk } from "../../../testnet/hosts/xen/volatile-disk.ts";

const SIZE_BYTES = 1 << 20;
let folder: string;
let disk: VolatileDisk;
let client: NbdClient;

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-volatile-"));
  const path = join(folder, "disk");
  await FileBlockStore.create(path, { sizeBytes: SIZE_BYTES }).close();
  disk = await VolatileDisk.open(path, { sizeBytes: SIZE_BYTES });
  client = await NbdClient.connect({ unixPath: `${path}.sock` }, { exportName: "data" });
});
afterEach(async () => {
  await client.disconnect();
  await disk.close();
  rmSync(folder, { recursive: true });
});

async function byteAt(offset: number): Promise<number> {
  return (await client.read(offset, 1))[0]!;
}

test("a power cut of the simulated disk loses exactly the writes that were not flushed", async () => {
  await client.write(0, Buffer.alloc(4096, 1));
  await client.write(8192 + 100, Buffer.alloc(5000, 2));
  await client.flush();
  await client.write(0, Buffer.alloc(4096, 3));
  await client.write(8192 + 200, Buffer.alloc(1, 4));
  expect([await byteAt(0), await byteAt(8391), await byteAt(8392), await byteAt(13_191)]).toEqual([
    3, 2, 4, 2,
  ]);
  expect(disk.cutPower(() => 0.9)).toBe(2);
  expect([await byteAt(0), await byteAt(8392), await byteAt(13_292)]).toEqual([1, 2, 0]);
  await client.write(0, Buffer.alloc(4096, 5));
  expect(disk.cutPower(() => 0.1)).toBe(0);
  expect(await byteAt(0)).toBe(5);
});

test("the simulated disk can lose its power during a flush", async () => {
  const isNear = disk.failAtFlush();
  await client.flush();
  await client.write(0, Buffer.alloc(8192, 1));
  let isFlushed = false;
  const flushed = client.flush().then(() => {
    isFlushed = true;
  });
  await isNear;
  expect([await byteAt(0), isFlushed]).toEqual([1, false]);
  expect(disk.cutPower(() => 0.9)).toBe(2);
  await flushed;
  expect(await byteAt(0)).toBe(0);
  await client.write(0, Buffer.alloc(4096, 2));
  await client.flush();
  expect(disk.cutPower(() => 0.9)).toBe(0);
});
