/** Helpers for stores that overlay some blocks of a base store with blocks from another file. */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import { blocksTouched, type Extent, pushExtent } from "./block-store.ts";

/** Returns those parts of a run that are in the set. The run may reach beyond the set's last block. */
export function runsIn(set: BlockBitmap, { start, count }: BlockRun): BlockRun[] {
  const runs: BlockRun[] = [];
  const end = Math.min(start + count, set.blockCount);
  for (let from = start; from < end; ) {
    const next = set.nextRun(from, end - from, end);
    if (next === undefined) break;
    const run = { start: next.start, count: Math.min(next.count, end - next.start) };
    runs.push(run);
    from = run.start + run.count;
  }
  return runs;
}

/** Returns `extents` with the blocks of these sets marked as data. */
export function withData(extents: readonly Extent[], sets: readonly BlockBitmap[]): Extent[] {
  const corrected: Extent[] = [];
  for (const extent of extents) {
    const end = extent.offset + extent.length;
    const blocks = blocksTouched(extent.offset, extent.length);
    const runs = extent.hole || extent.zero ? sets.flatMap((set) => runsIn(set, blocks)) : [];
    let at = extent.offset;
    for (const { start, count } of runs.toSorted((a, b) => a.start - b.start)) {
      const from = Math.max(at, start * BLOCK_SIZE_BYTES);
      const to = Math.max(from, Math.min(end, (start + count) * BLOCK_SIZE_BYTES));
      pushExtent(corrected, { ...extent, offset: at, length: from - at });
      pushExtent(corrected, { offset: from, length: to - from, hole: false, zero: false });
      at = to;
    }
    pushExtent(corrected, { ...extent, offset: at, length: end - at });
  }
  return corrected;
}
