import {
  closeSync,
  existsSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { crc32 } from "node:zlib";
import { afterAll, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blocksTouched } from "../../../storage/blocks/block-store.ts";
import { DeviceBlockStore } from "../../../storage/blocks/device-block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { nativeCrc32, SUM_ZERO, sumOf } from "../../../storage/sums/block-sum.ts";
import { scan } from "../../../storage/sums/scan.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";
import { blockStoreContract, bytesOf, pattern } from "../../contract/block-store.contract.ts";
import * as fc from "../../properties.ts";

const MIB = 1 << 20;
const folder = mkdtempSync(join(tmpdir(), "sojourn-sums-"));
afterAll(() => rmSync(folder, { recursive: true }));
let count = 0;
const at = (block: number) => block * 4096;
const many = (length: number, salt = 1) => Buffer.alloc(length, pattern(4099, salt));

function newDisk(sizeBytes: number, sumsPath?: string) {
  const path = join(folder, `disk-${count++}`);
  const sums = SumFile.create(sumsPath ?? `${path}.sums`, { sizeBytes, isZero: true });
  return {
    path,
    sums,
    store: new SummedStore(FileBlockStore.create(path, { sizeBytes }), sums, { what: path }),
  };
}

function overwrite(path: string, offset: number, bytes: Uint8Array): void {
  const fd = openSync(path, "r+");
  writeSync(fd, bytes, 0, bytes.length, offset);
  closeSync(fd);
}

blockStoreContract("store with sums", async ({ sizeBytes }) => newDisk(sizeBytes).store);

it("the native function gives zlib's values", () => {
  for (const length of [1, 508, 4096])
    for (const initial of [undefined, 7, 2 ** 32 - 1]) {
      const bytes = pattern(length + 3, length).subarray(3);
      expect(nativeCrc32()!(bytes, initial)).toBe(crc32(bytes, initial));
    }
  expect(sumOf(new Uint8Array(100))).toBe(SUM_ZERO);
});

it("Node's own functions can read a sum file", async () => {
  const { store, sums } = newDisk(8 * MIB);
  await store.write(at(1300), many(4096));
  const { id } = await sums.seal();
  const number = Math.floor(1300 / 127);
  const sector = readFileSync(sums.path).subarray(number * 512);
  expect(sector.readUInt32LE((1300 % 127) * 4)).toBe(crc32(many(4096)));
  expect(sector.readUInt32LE(508)).toBe(crc32(sector.subarray(0, 508), (id + number) >>> 0));
});

it("reads and scans find a changed byte, data in a hole, a hole in data, and a lost end", async () => {
  const { path, store, sums } = newDisk(at(3000) + 100);
  await store.write(0, many(at(1200)));
  await store.write(at(2999), many(4196));
  overwrite(path, at(5) + 9, Buffer.from("rot"));
  overwrite(path, at(2500), Buffer.from("stray"));
  await store.file.writeZeroes(at(1100), 4096, { mayUnmap: true });
  for (const block of [5, 1100, 2500])
    await expect(store.read(at(block) + 512, new Uint8Array(512))).rejects.toMatchObject({
      code: "STORAGE_DAMAGED",
    });
  expect(await store.extents(at(1100), 4096)).toMatchObject([{ zero: false }]);
  sums.damaged.clear();
  truncateSync(path, at(2900));
  expect([...(await scan(path, sums)).damaged]).toEqual([5, 1100, 2500, 2999, 3000]);
  await store.write(at(5), many(4096));
  expect([...SumFile.open(sums.path, await sums.seal()).damaged]).toEqual([1100, 2500, 2999, 3000]);
});

it("a damaged, misplaced or missing sector of sums makes them unknown, and blames no block", async () => {
  const { path, store, sums } = newDisk(at(2032));
  await store.write(0, many(at(2032)));
  const seal = await sums.seal();
  overwrite(sums.path, 3, Buffer.from("rot"));
  overwrite(sums.path, 512, readFileSync(sums.path).subarray(1024, 1536));
  truncateSync(sums.path, 15 * 512);
  const opened = SumFile.open(sums.path, seal);
  const found = await scan(path, opened, { fillsUnknown: true });
  expect([found.damaged.population, found.unknownBlocks, opened.badSectors]).toEqual([0, 3 * 127, 3]);
  const again = await scan(path, SumFile.open(sums.path, await opened.seal()));
  expect([again.damaged.population, again.unknownBlocks]).toEqual([0, 0]);
});

it("sums that cannot be written become unknown, and the write succeeds", async () => {
  const { store, sums } = newDisk(MIB, join(folder, "missing", "sums"));
  await store.write(0, many(4096));
  expect(SumFile.open(sums.path, await sums.seal()).unknown.has(0)).toBe(true);
});

it("an older seal stays right for the blocks that were not written since", async () => {
  const sizeBytes = 12 * MIB + 700;
  const step = fc.record({
    kind: fc.constantFrom("write", "zero", "trim", "seal", "sync"),
    offset: fc.nat(sizeBytes >> 11).map((half) => half << 11),
    length: fc.constantFrom(100, 4096, 40_960, 9 * MIB),
  });
  const property = fc.asyncProperty(fc.array(step, { minLength: 8 }), async (steps) => {
    const { path, store, sums } = newDisk(sizeBytes);
    let seal = await sums.seal();
    const since = new BlockBitmap(sums.blockCount);
    for (const [salt, { kind, offset, length: wanted }] of steps.entries()) {
      const length = Math.min(wanted, sizeBytes - offset);
      const run = blocksTouched(offset, length);
      if (kind !== "sync") since.addRange(run.start, run.count);
      if (kind === "write") await store.write(offset, many(length, salt));
      else if (kind === "zero") await store.writeZeroes(offset, length, { mayUnmap: true });
      else if (kind === "trim") await store.trim(offset, length);
      else if (kind === "sync") await sums.seal();
      else {
        seal = await sums.seal();
        since.clear();
      }
    }
    const crashed = SumFile.open(sums.path, seal, { readOnly: true });
    crashed.forget(since);
    for (const each of [crashed, sums])
      expect([(await scan(path, each)).damaged.population, each.badSectors]).toEqual([0, 0]);
    await Promise.all([store.close(), sums.close(), crashed.close()]);
    rmSync(path);
  });
  await fc.assert(property, { numRuns: 15 });
});

it("a sparse disk of 10 TiB costs only as much as its data", async () => {
  const { path, store, sums } = newDisk(10 * 2 ** 40);
  await store.writeZeroes(0, store.sizeBytes, { mayUnmap: true });
  await sums.seal();
  expect(existsSync(sums.path)).toBe(false);
  for (let place = 0; place < 100; place++) await store.write(place * 100 * 2 ** 30, many(4096, place));
  const seal = await sums.seal();
  expect(JSON.stringify(seal).length).toBeLessThan(2000);
  expect(statSync(sums.path).blocks * 512).toBeLessThan(110 * 4096);
  const found = await scan(path, SumFile.open(sums.path, seal));
  expect([found.damaged.population, found.unknownBlocks]).toEqual([0, 0]);
  expect(found.readBytes).toBeLessThan(32 * MIB);
});

it("a qcow2 file's missing end, a device's rest, its growth and its trims are no damage", async () => {
  const sizeBytes = at(40) + 512;
  for (const Store of [Qcow2FileStore, DeviceBlockStore]) {
    const path = join(folder, `disk-${count++}`);
    writeFileSync(path, many(Store === DeviceBlockStore ? at(60) : at(9) + 100));
    const sums = SumFile.create(`${path}.sums`, { sizeBytes });
    const store = new SummedStore(Store.open(path, { sizeBytes }), sums, { what: path, fillsUnknown: true });
    await bytesOf(store);
    await store.write(at(20), many(at(2)));
    await store.trim(at(2), at(3));
    expect(await scan(path, sums)).toMatchObject({ damaged: { population: 0 }, unknownBlocks: 3 });
    await store.grow(at(50));
    expect(await scan(path, sums)).toMatchObject({ damaged: { population: 0 }, unknownBlocks: 13 });
  }
});

it("a comparison gives a damaged block no new sum, and drops the old one only if the original has the same bytes", async () => {
  const { path, store: first, sums } = newDisk(MIB);
  await first.write(0, many(MIB));
  for (const block of [1, 2]) overwrite(path, at(block), Buffer.from("rot"));
  const store = new SummedStore(first.file, sums, { what: path, onDamage: "note", fillsUnknown: true });
  await bytesOf(store);
  expect([...(await scan(path, sums)).damaged]).toEqual([1, 2]);
  await store.write(at(1), many(4096));
  store.acceptCompared();
  expect([[...sums.damaged], [...sums.unknown]]).toEqual([[], [2]]);
});
