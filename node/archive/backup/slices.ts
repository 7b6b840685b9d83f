/**
 * Chooses a share of a file's data for a check. The file is divided into regions: each has one page of sums, which is
 * about 4 MiB of data, and the zeroes that follow it. So the share is even also if most of the file is empty.
 */

import { randomInt } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { BlockIndex, BlockRun } from "../../../protocol/units.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";

/** A slice has at least about 64 MiB of data. */
const SLICE_REGIONS_MIN = 16;
/** A sample has this many stripes: enough to meet a large damaged area, and few enough for a rotating disk. */
const STRIPES = 256;

/** Returns the regions to check, starting at block `from` and wrapping around, and the start of the next slice. */
export function sliceOf(
  sums: SumFile,
  { from, share }: { from: BlockIndex; share: number },
): { runs: BlockRun[]; next: BlockIndex } {
  const starts = regionStartsOf(sums);
  const first = starts.findLastIndex((start) => start <= from);
  const count = Math.min(starts.length, Math.max(SLICE_REGIONS_MIN, Math.ceil(share * starts.length)));
  return { runs: blocksOf(sums, starts, [{ first, count }]), next: starts[(first + count) % starts.length]! };
}

/** Returns evenly spread stripes of regions, from a random place on. */
export function sampleOf(sums: SumFile, share: number): BlockRun[] {
  const starts = regionStartsOf(sums);
  const chosen = Math.ceil(share * starts.length);
  const length = Math.min(STRIPES, chosen);
  const origin = randomInt(starts.length);
  const before = (stripe: number, total: number): number => Math.floor((stripe * total) / length);
  const stripes = Array.from({ length }, (_, stripe) => ({
    first: origin + before(stripe, chosen) + before(stripe, starts.length - chosen),
    count: before(stripe + 1, chosen) - before(stripe, chosen),
  }));
  return blocksOf(sums, starts, stripes);
}

function regionStartsOf(sums: SumFile): BlockIndex[] {
  const starts = Array.from(sums.storedIn({ start: 0, count: sums.blockCount }), ({ start }) => start);
  starts[0] = 0;
  return starts;
}

function blocksOf(
  { blockCount }: SumFile,
  starts: readonly BlockIndex[],
  stripes: readonly { first: number; count: number }[],
): BlockRun[] {
  const regions = new BlockBitmap(starts.length);
  for (const { first, count } of stripes)
    for (let index = first; index < first + count; index++) regions.add(index % starts.length);
  return [...regions.runs()].map(({ start, count }) => ({
    start: starts[start]!,
    count: (starts[start + count] ?? blockCount) - starts[start]!,
  }));
}
