import { mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it } from "vitest";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { CutStore } from "../../../storage/blocks/cut-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { SpaceMeter } from "../../../storage/files/free-space.ts";
import {
  blockStoreContract,
  bytesOf,
  expectSameBytes,
  pattern,
} from "../../contract/block-store.contract.ts";
import { forSeeds, Random, settle } from "../random.ts";
import { ManualBlockStore, UNIT_BYTES, unitsAsBytes } from "./manual-block-store.ts";
import { MemoryBlockStore } from "./memory-block-store.ts";
import { ThinBlockStore } from "./thin-block-store.ts";

const SIZE_BYTES = 50 * BLOCK_SIZE_BYTES + 700;
const directory = mkdtempSync(join(tmpdir(), "sojourn-cut-"));
afterAll(() => rmSync(directory, { recursive: true }));
let count = 0;
const newPath = () => join(directory, `file-${count++}`);
const at = (index: number) => index * BLOCK_SIZE_BYTES;
const aside = (blocks = 1000) => {
  const meter = new SpaceMeter(() => at(blocks));
  return { file: newPath(), mayAdd: (bytes: number) => meter.take(bytes) };
};
const all = (sizeBytes = SIZE_BYTES) => BlockBitmap.full(blockCountOf(sizeBytes));
const newFile = (options: { sizeBytes: number }) => FileBlockStore.create(newPath(), options);

async function filled<Store extends MemoryBlockStore>(below: Store) {
  const store = new CutStore(below);
  await store.write(0, pattern(SIZE_BYTES, 1));
  return { below, store, before: await bytesOf(store) };
}

async function contentsOf(cut: ReturnType<CutStore["cut"]>, sizeBytes = SIZE_BYTES): Promise<Uint8Array> {
  const bytes = new Uint8Array(sizeBytes);
  await cut.read(0, bytes);
  return bytes;
}

blockStoreContract("store without a cut", async (options) => new CutStore(newFile(options)));
blockStoreContract("store with a cut", async (options) => {
  const store = new CutStore(newFile(options));
  store.cut(all(options.sizeBytes), aside());
  return store;
});

describe("cut: a vbd's contents at one instant, while the guest writes on", () => {
  it("a bulk buffer has the overwritten blocks as soon as the read has ended", async () => {
    const before = pattern(at(256), 1);
    const store = new CutStore(newFile({ sizeBytes: before.length }));
    await store.write(0, before);
    const cut = store.cut(all(before.length), aside());
    // Each run is long enough to be read on a thread, and there are more runs than threads.
    for (let run = 0; run < 15; run++) await store.write(at(17 * run), pattern(at(16), 5));
    const bytes = takeBuffer(before.length);
    await cut.read(0, bytes);
    expectSameBytes(bytes, before);
    await store.close();
  });

  it("a cut reads as the vbd was, whatever the guest writes, zeroes, trims or adds, and no write has to wait", async () => {
    const { below, store, before } = await filled(new MemoryBlockStore({ sizeBytes: SIZE_BYTES }));
    const cut = store.cut(all(), aside());
    expect(store.write(at(3) + 10, pattern(at(2), 5))).toBeUndefined();
    expect(store.write(at(3), pattern(at(1), 6))).toBeUndefined();
    expect(store.writeZeroes(at(10), at(3), { mayUnmap: true })).toBeUndefined();
    expect(store.trim(at(20) + 1, at(4))).toBeUndefined();
    await store.grow(SIZE_BYTES + at(5));
    await store.write(at(49), pattern(at(6) + 700, 7));
    expectSameBytes(await contentsOf(cut), before);
    const part = new Uint8Array(5000);
    await cut.read(at(3) + 700, part);
    expectSameBytes(part, before.subarray(at(3) + 700, at(3) + 5700));
    const now = await bytesOf(below);
    expectSameBytes(now.subarray(at(3), at(4)), pattern(at(1), 6));
    expectSameBytes(now.subarray(at(49)), pattern(at(6) + 700, 7));
    await cut.end();
    await store.close();
  });

  it("a long trim of a large vbd copies only the data in it", async () => {
    const sizeBytes = 2 ** 40;
    const store = new CutStore(newFile({ sizeBytes }));
    await store.write(2 ** 39 + 5, pattern(9000, 1));
    const cut = store.cut(all(sizeBytes), aside(300));
    await store.trim(0, sizeBytes);
    const found = new Uint8Array(9000);
    await cut.read(2 ** 39 + 5, found);
    expectSameBytes(found, pattern(9000, 1));
    await store.read(2 ** 39 + 5, found);
    expectSameBytes(found, new Uint8Array(9000));
    await store.close();
  });

  it("blocks outside the cut, and blocks that were dropped, are not copied and cannot be read", async () => {
    const { store, before } = await filled(new MemoryBlockStore({ sizeBytes: SIZE_BYTES }));
    const cut = store.cut(BlockBitmap.of(51, [1, 2, 3, 4, 5, 6]), aside(2));
    await store.write(at(10), pattern(at(30), 2));
    await store.write(at(1), pattern(at(2), 2));
    cut.drop({ start: 1, count: 3 });
    await store.write(at(3), pattern(at(3), 2));
    expect(cut.broken).toBeUndefined();
    const found = new Uint8Array(at(3));
    await cut.read(at(4), found);
    expectSameBytes(found, before.subarray(at(4), at(7)));
    for (const block of [0, 3, 7]) expect(() => cut.read(at(block), found)).toThrow("does not have");
    await store.close();
  });

  it("a full aside file, or one that cannot be written, breaks the cut and not the guest's write", async () => {
    for (const [place, code] of [
      [aside(3), "STORAGE_CUT_FULL"],
      [{ file: "/dev/null/x", mayAdd: () => true }, "STORAGE_IO"],
    ] as const) {
      const { store } = await filled(new MemoryBlockStore({ sizeBytes: SIZE_BYTES }));
      const cut = store.cut(all(), place);
      await store.write(0, pattern(at(4), 2));
      expect(cut.broken).toMatchObject({ code });
      expect(() => cut.read(at(40), new Uint8Array(10))).toThrow(code);
      const found = new Uint8Array(at(4));
      await store.read(0, found);
      expectSameBytes(found, pattern(at(4), 2));
      await cut.end();
      const next = store.cut(all(), aside());
      await store.write(0, pattern(at(4), 3));
      await next.read(0, found);
      expectSameBytes(found, pattern(at(4), 2));
      await store.close();
    }
  });

  it("if the guest's disk is full, the cut gives up its space, and the write is tried again", async () => {
    const thin = new ThinBlockStore({ sizeBytes: SIZE_BYTES });
    const store = new CutStore(thin);
    await store.write(0, pattern(at(2), 1));
    const cut = store.cut(all(), aside());
    thin.isFull = true;
    await expect((async () => store.write(at(9), pattern(at(1), 1)))()).rejects.toMatchObject({
      code: "STORAGE_FULL",
    });
    expect(cut.broken).toBeUndefined();
    await store.write(0, pattern(at(1), 2));
    const written = store.write(at(9), pattern(at(1), 3));
    thin.isFull = false;
    await written;
    expect(cut.broken).toMatchObject({ code: "STORAGE_FULL" });
    const found = new Uint8Array(at(1));
    await store.read(at(9), found);
    expectSameBytes(found, pattern(at(1), 3));
    await store.close();
  });

  it("several cuts each keep their own instant, also with one file name, and one that breaks spares the others", async () => {
    const { store, before } = await filled(new MemoryBlockStore({ sizeBytes: SIZE_BYTES }));
    const place = aside();
    const first = store.cut(all(), place);
    await store.write(0, pattern(at(2), 2));
    const between = await bytesOf(store);
    const [second, small] = [store.cut(all(), place), store.cut(all(), aside(1))];
    await store.write(at(1), pattern(at(3), 3));
    expect(small.broken).toMatchObject({ code: "STORAGE_CUT_FULL" });
    expectSameBytes(await contentsOf(first), before);
    await first.end();
    await store.write(at(9), pattern(at(1), 4));
    expectSameBytes(await contentsOf(second), between);
    await store.close();
  });

  it("a cut leaves no file behind, replaces one that a killed daemon left, and can be ended twice, also late", async () => {
    const { store, before } = await filled(new MemoryBlockStore({ sizeBytes: SIZE_BYTES }));
    const place = aside();
    writeFileSync(place.file, pattern(SIZE_BYTES, 99));
    const cut = store.cut(all(), place);
    await store.write(0, pattern(at(1), 2));
    expect(readdirSync(directory)).not.toContain(place.file.split("/").at(-1));
    expectSameBytes(await contentsOf(cut), before);
    await store.close();
    await Promise.all([cut.end(), cut.end()]);
    expect(() => cut.read(0, new Uint8Array(1))).toThrow("STORAGE_CLOSED");
  });
});

describe("cut over a slow store", () => {
  it("a cut reads as the vbd was, while reads, copies and writes end in any order", async () => {
    let reads = 0;
    await forSeeds(400, async (random) => {
      reads += await readWhileWriting(random);
    });
    expect(reads).toBeGreaterThan(2000);
  });

  it("a store that is closed first lets the writes end that wait for a copy", async () => {
    const below = new ManualBlockStore(new Random(1), { values: [1, 2, 3, 4], atOnce: 0 });
    const store = new CutStore(below);
    store.cut(all(below.sizeBytes), aside());
    const written = store.write(0, unitsAsBytes([9, 9]));
    const closed = store.close();
    while (below.values[0] !== 9) {
      below.completeAny();
      await settle();
    }
    await Promise.all([written, closed]);
    expect(below.values).toEqual([9, 9, 3, 4]);
  });
});

/** Reads, drops and overwrites blocks of a cut in random order. Returns how many reads were compared. */
async function readWhileWriting(random: Random): Promise<number> {
  const units = 4 + random.below(30);
  const values = Array.from({ length: units }, (_, unit) => (random.chance(0.2) ? 0 : 1000 + unit));
  const below = new ManualBlockStore(random, { values, atOnce: random.pick([0, 0.5, 1]) });
  const store = new CutStore(below);
  const blocks = all(below.sizeBytes);
  const cut = store.cut(blocks, aside());
  const expected = unitsAsBytes(values);
  const running = new Set<Promise<unknown>>();
  const failures: unknown[] = [];
  const run = (operation: () => unknown): void => {
    const promise = (async () => operation())()
      .catch((error: unknown) => failures.push(error))
      .finally(() => running.delete(promise));
    running.add(promise);
  };
  /** Units that a read is using, so that they must not be dropped. */
  const inUse = new Map<number, number>();
  let reads = 0;
  const read = (first: number, length: number): void => {
    const target = new Uint8Array(length * UNIT_BYTES);
    const [from, to] = [Math.floor(first / 2), Math.floor((first + length - 1) / 2)];
    for (let block = from; block <= to; block++) {
      if (!blocks.has(block)) return;
    }
    for (let block = from; block <= to; block++) inUse.set(block, (inUse.get(block) ?? 0) + 1);
    run(async () => {
      await cut.read(first * UNIT_BYTES, target);
      for (let block = from; block <= to; block++) inUse.set(block, inUse.get(block)! - 1);
      expectSameBytes(target, expected.subarray(first * UNIT_BYTES, first * UNIT_BYTES + target.length));
      reads++;
    });
  };
  const written = [...values];
  const busy = new Set<number>();
  const write = (first: number, length: number): void => {
    const touched = Array.from({ length }, (_, index) => first + index);
    if (touched.some((unit) => busy.has(unit))) return;
    const value = random.chance(0.2) ? 0 : 5000 + random.below(1000);
    for (const unit of touched) {
      busy.add(unit);
      written[unit] = value;
    }
    run(async () => {
      if (value === 0) await store.writeZeroes(first * UNIT_BYTES, length * UNIT_BYTES, { mayUnmap: true });
      else await store.write(first * UNIT_BYTES, unitsAsBytes(touched.map(() => value)));
      for (const unit of touched) busy.delete(unit);
    });
  };
  for (let step = random.below(120); step > 0; step--) {
    const first = random.below(units);
    const length = 1 + random.below(Math.min(8, units - first));
    const action = random.below(10);
    if (action < 3) read(first, length);
    else if (action < 6) write(first, length);
    else if (action < 9) below.completeAny();
    else {
      const block = Math.floor(first / 2);
      if (random.chance(0.3) && !inUse.get(block)) {
        blocks.delete(block);
        cut.drop({ start: block, count: 1 });
      }
    }
    if (random.chance(0.5)) await settle();
  }
  for (const { start, count } of blocks.runs()) read(start * 2, Math.min(count * 2, units - start * 2));
  while (running.size > 0) {
    below.completeAny();
    await settle();
  }
  expect(failures).toEqual([]);
  expect(cut.broken).toBeUndefined();
  // The cut has changed no write of the guest.
  expect(below.values).toEqual(written);
  await store.close();
  return reads;
}
