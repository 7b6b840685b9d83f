import { expect, test } from "vitest";
import { type Cells, countRows } from "../../../../node/data/plan/map-rows.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { CHUNK_BLOCKS } from "../../../../protocol/block-bitmap-wire.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import * as fc from "../../../properties.ts";

const BLOCK_COUNT = 2 * CHUNK_BLOCKS + 77;
const TIB = 2 ** 40;

type Run = { start: number; count: number; every: number };

const position = fc.oneof(
  fc.integer({ min: 0, max: BLOCK_COUNT }),
  fc.constantFrom(0, CHUNK_BLOCKS - 1, CHUNK_BLOCKS, 2 * CHUNK_BLOCKS, BLOCK_COUNT),
);
const run = fc
  .tuple(position, position, fc.constantFrom(1, 2, 33, 5000))
  .map(([a, b, every]): Run => ({ start: Math.min(a, b), count: Math.abs(a - b), every }));

function bitmapOf(runs: readonly Run[]): BlockBitmap {
  const bitmap = new BlockBitmap(BLOCK_COUNT);
  for (const { start, count, every } of runs) {
    if (every === 1) bitmap.addRange(start, count);
    else for (let block = start; block < start + count; block += every) bitmap.add(block);
  }
  return bitmap;
}

test("on the map of a vbd each block counts once, in the newest set that has it", async () => {
  await fc.assert(
    fc.asyncProperty(
      fc.array(fc.array(run, { maxLength: 4 }), { minLength: 1, maxLength: 4 }),
      fc.tuple(position, position),
      fc.integer({ min: 1, max: 2 * CHUNK_BLOCKS }),
      fc.boolean(),
      async (layers, [a, b], width, isPacked) => {
        const cells: Cells = { first: Math.min(a, b), end: Math.max(a, b), cellBlocks: 0 };
        if (cells.first === cells.end) return;
        cells.cellBlocks = Math.max(width, Math.ceil((cells.end - cells.first) / 2048));
        const sets = layers.map((runs) => bitmapOf(runs));
        const naive = sets.map(() => [] as number[]);
        for (let block = cells.first; block < cells.end; block++) {
          const cell = Math.floor((block - cells.first) / cells.cellBlocks);
          const newest = sets.findIndex((set) => set.has(block));
          for (const [row, counts] of naive.entries())
            counts[cell] = (counts[cell] ?? 0) + (row === newest ? 1 : 0);
        }
        if (isPacked) for (const set of sets) set.pack();
        const rows = await countRows(
          sets.map((set) => set.chunks()),
          cells,
        );
        expect(rows.map((row) => [...row])).toEqual(naive);
      },
    ),
    { seed: 7, numRuns: 30 },
  );
});

test("the map of a 10 TiB vbd is computed in short turns, and without a copy of the sets", async () => {
  const blockCount = blockCountOf(10 * TIB);
  const scattered = (step: number, from: number): BlockBitmap => {
    const bitmap = new BlockBitmap(blockCount);
    for (let block = from; block < blockCount; block += step) bitmap.add(block);
    return bitmap;
  };
  const sets = [scattered(30_011, 5), scattered(20_011, 3), BlockBitmap.full(blockCount)].map((set) =>
    set.pack(),
  );
  const cells = { first: 0, end: blockCount, cellBlocks: Math.ceil(blockCount / 512) };
  const usedBytes = process.memoryUsage().rss;
  let turns = 0;
  const rows = await countRows(
    sets.map((set) => set.chunks()),
    cells,
    () => void (turns += 1),
  );
  const sum = (row: Float64Array): number => row.reduce((total, count) => total + count, 0);
  expect(sum(rows[0]!)).toBe(sets[0]!.population);
  expect(rows.reduce((total, row) => total + sum(row), 0)).toBe(blockCount);
  // The work takes some hundred milliseconds on any machine. It must let other code run in between, and `turns`
  // counts how often it does.
  expect(turns).toBeGreaterThan(20);
  expect(process.memoryUsage().rss - usedBytes).toBeLessThan(100e6);
});
