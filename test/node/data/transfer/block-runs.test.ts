import { expect, test } from "vitest";
import { splitRuns } from "../../../../node/data/transfer/block-runs.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";

test("splitRuns separates the blocks that are in a set from the others", () => {
  const runs = [
    { start: 0, count: 4 },
    { start: 6, count: 3 },
    { start: 12, count: 4 },
  ];
  expect(splitRuns(runs, BlockBitmap.of(16, [2, 3, 4, 5, 6, 13, 15]))).toEqual({
    inside: [
      { start: 2, count: 2 },
      { start: 6, count: 1 },
      { start: 13, count: 1 },
      { start: 15, count: 1 },
    ],
    outside: [
      { start: 0, count: 2 },
      { start: 7, count: 2 },
      { start: 12, count: 1 },
      { start: 14, count: 1 },
    ],
  });
});
