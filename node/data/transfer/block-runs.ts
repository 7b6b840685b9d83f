/** Lists of blocks, and the runs that name them in messages. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { BlockIndex, BlockRun } from "../../../protocol/units.ts";

export function blocksIn(runs: readonly BlockRun[]): BlockIndex[] {
  return runs.flatMap(({ start, count }) => Array.from({ length: count }, (_, index) => start + index));
}

/** Returns the runs of neighbouring blocks in `blocks`, which must be in ascending order. */
export function runsOf(blocks: readonly BlockIndex[]): BlockRun[] {
  const runs: BlockRun[] = [];
  for (const block of blocks) {
    const last = runs.at(-1);
    if (last !== undefined && last.start + last.count === block) {
      runs[runs.length - 1] = { start: last.start, count: last.count + 1 };
    } else {
      runs.push({ start: block, count: 1 });
    }
  }
  return runs;
}

/** Splits runs into the blocks that are in `bitmap`, and the others. */
export function splitRuns(
  runs: readonly BlockRun[],
  bitmap: BlockBitmap,
): { inside: BlockRun[]; outside: BlockRun[] } {
  const inside: BlockRun[] = [];
  const outside: BlockRun[] = [];
  for (const { start, count } of runs) {
    const end = start + count;
    let next = start;
    while (next < end) {
      const found = bitmap.nextRun(next, end - next, end) ?? { start: end, count: 0 };
      if (found.start > next) outside.push({ start: next, count: found.start - next });
      if (found.count > 0)
        inside.push({ start: found.start, count: Math.min(found.count, end - found.start) });
      next = found.start + found.count;
    }
  }
  return { inside, outside };
}
