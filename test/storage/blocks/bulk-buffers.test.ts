import { randomBytes } from "node:crypto";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { hold, inOnePiece, recycle, takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { WriteOrder } from "../../../storage/blocks/write-order.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";
import { sumsOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";

const BLOCK = 4096;
const CONTENTS = randomBytes(64 * BLOCK + 512);
const folder = mkdtempSync(join(tmpdir(), "bulk-buffers-"));
afterAll(() => rmSync(folder, { recursive: true }));

const received = (): Buffer => takeBuffer(CONTENTS.length).fill(CONTENTS);

test("a recycled buffer is gone from its views, once nothing holds it; other buffers stay", () => {
  const data = received();
  const release = hold([data.subarray(5), CONTENTS]);
  recycle(data);
  recycle(CONTENTS);
  expect(data.equals(CONTENTS)).toBe(true);
  release();
  expect([data.length, CONTENTS.length]).toEqual([0, 64 * BLOCK + 512]);
});

test("a head is put before a buffer's data without a copy, and never over other data", () => {
  const [head, data] = [Buffer.from("head"), received()];
  const whole = inOnePiece([head, data]);
  expect(whole.buffer).toBe(data.buffer);
  expect(Buffer.concat([head, CONTENTS]).equals(whole)).toBe(true);
  expect(Buffer.concat([head, CONTENTS.subarray(9)]).equals(inOnePiece([head, data.subarray(9)]))).toBe(true);
  expect(data.equals(CONTENTS)).toBe(true);
});

test("long runs leave nothing in the page cache, and mix with a busy guest's short reads and writes", async () => {
  const [path, sizeBytes, runBytes] = [join(folder, "direct"), 8 << 20, 1 << 20];
  const store = FileBlockStore.create(path, { sizeBytes });
  const expected = Buffer.alloc(sizeBytes);
  const write = (offset: number, data: Buffer) => {
    data.copy(expected, offset);
    return store.write(offset, data);
  };
  const run = () => takeBuffer(runBytes).fill(randomBytes(4099));
  await write(0, run());
  const file = openSync(path, "r");
  // A file system in memory has no direct I/O.
  if (store.isCached(runBytes, BLOCK))
    expect(linuxCalls()!.readCached(file, 0, Buffer.alloc(1))).toBeUndefined();
  else expect(store.isCached(0, BLOCK)).toBe(false);
  closeSync(file);
  for (let round = 0; round < 30; round++) {
    const work = [];
    for (let each = 0; each < 24; each++) {
      const offset = ((round * 7919 + each * 613) % 1792) * BLOCK;
      const target = each % 8 === 1 ? takeBuffer(runBytes) : Buffer.alloc(BLOCK);
      if (each % 4 === 0) work.push(write(offset, run()));
      else if (each % 2 === 0) work.push(write(offset, randomBytes(BLOCK)));
      else work.push(store.read(offset, target));
    }
    await Promise.all(work);
    const [cached, direct] = [Buffer.alloc(runBytes), takeBuffer(runBytes)];
    const offset = (round % 8) * runBytes;
    await store.read(offset, direct, "bulk");
    await store.read(offset, cached);
    expect([cached, direct].map((read) => read.equals(expected.subarray(offset, offset + runBytes)))).toEqual(
      [true, true],
    );
  }
  await store.flush();
  await store.close();
  expect(readFileSync(path).equals(expected)).toBe(true);
});

test("direct writes overlap with each other, and take turns with cached writes nearby", async () => {
  const [order, landed] = [new WriteOrder(), Promise.withResolvers<void>()];
  const direct = order.run(0, 1 << 20, () => landed.promise, true);
  expect(order.after(1 << 20, 1 << 20, true)).toBeUndefined();
  expect(order.after(1 << 20, BLOCK)).toBeDefined();
  expect(order.after(2 << 20, BLOCK)).toBeUndefined();
  landed.resolve();
  await direct;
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
