import { randomBytes } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import {
  addSpare,
  bufferFor,
  DATA_BYTES_MAX,
  dropSpares,
  isTaken,
  laneSumsOf,
  noteReceived,
  recycle,
  takeBuffer,
} from "../../../storage/blocks/lane-buffers.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { sumsOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";

const BLOCK = 4096;
const CONTENTS = randomBytes(64 * BLOCK + 512);
const folder = mkdtempSync(join(tmpdir(), "lane-buffers-"));
afterAll(() => rmSync(folder, { recursive: true }));

function received(): Buffer {
  const data = takeBuffer(CONTENTS.length).fill(CONTENTS);
  noteReceived(data.buffer, { dataBytes: data.length, sums: sumsOf(data) });
  return data;
}

test("a lane's sums are used only for the very blocks that it has summed", () => {
  const data = received();
  for (const part of [data, data.subarray(BLOCK, 3 * BLOCK), data.subarray(64 * BLOCK)])
    expect(laneSumsOf(part)).toEqual(sumsOf(part));
  const withHead = new Uint8Array(data.buffer, data.byteOffset - BLOCK, 2 * BLOCK);
  for (const part of [data.subarray(1, BLOCK + 1), data.subarray(0, BLOCK + 512), withHead, CONTENTS])
    expect(laneSumsOf(part)).toBeUndefined();
});

test("a recycled buffer is gone from its views, and has lost its sums; other buffers stay", () => {
  const data = received();
  expect(isTaken(data)).toBe(false);
  recycle(data);
  recycle(CONTENTS);
  expect([data.length, CONTENTS.length]).toEqual([0, 64 * BLOCK + 512]);
  expect(laneSumsOf(takeBuffer(BLOCK))).toBeUndefined();
});

test("buffers that are not kept as spares are freed at once", () => {
  const buffers = Array.from({ length: 10 }, () => bufferFor(DATA_BYTES_MAX));
  for (const buffer of buffers) addSpare(buffer);
  expect(buffers.filter(({ detached }) => !detached)).toHaveLength(7);
  dropSpares();
  expect(buffers.every(({ detached }) => detached)).toBe(true);
});

test("a file is written and read on a thread, and closed only afterwards", async () => {
  const [path, sizeBytes] = [join(folder, "raw"), CONTENTS.length];
  const sums = SumFile.create(`${path}.sums`, { sizeBytes, isZero: true });
  const store = new SummedStore(FileBlockStore.create(path, { sizeBytes }), sums, { what: "raw" });
  const written = store.write(0, received());
  expect(written).toBeInstanceOf(Promise);
  await store.close();
  expect(readFileSync(path).equals(CONTENTS)).toBe(true);
  await written;
  expect(sums.get({ start: 0, count: 65 })).toEqual(sumsOf(CONTENTS));
  const [file, target] = [FileBlockStore.open(path, { sizeBytes }), takeBuffer(sizeBytes).fill(0)];
  const read = file.read(0, target, "bulk");
  expect(read).toBeInstanceOf(Promise);
  await file.close();
  expect(target.equals(CONTENTS)).toBe(true);
});

test("the header of a qcow2 image is checked and written in one step", async () => {
  const path = join(folder, "image");
  writeFileSync(path, "");
  const store = Qcow2FileStore.open(path, { sizeBytes: 1 << 20 });
  expect(store.write(0, received().fill(0))).toBeUndefined();
  await store.close();
});
