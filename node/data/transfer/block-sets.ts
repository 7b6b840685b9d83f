/** Sets of blocks, as exports and imports need them. */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCKS_PER_MESSAGE_MAX, DIGEST_SIZE_BYTES } from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf } from "../../../protocol/units.ts";

export function noBlocksOf(vbds: readonly { sizeBytes: number }[]): BlockBitmap[] {
  return vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
}

export function bytesOf(sets: readonly BlockBitmap[]): number {
  return sets.reduce((sum, { population }) => sum + population, 0) * BLOCK_SIZE_BYTES;
}

export function hasAny(set: BlockBitmap, { start, count }: BlockRun): boolean {
  return set.next(start, start + count) !== undefined;
}

/** Splits a set of blocks into lists of runs, one for each piece. */
export function* piecesOf(set: BlockBitmap): Generator<BlockRun[]> {
  for (let from = 0; from < set.blockCount; ) {
    const runs: BlockRun[] = [];
    for (let left = BLOCKS_PER_MESSAGE_MAX; left > 0 && from < set.blockCount; ) {
      const run = set.nextRun(from, left);
      from = run === undefined ? set.blockCount : run.start + run.count;
      left -= run?.count ?? 0;
      if (run !== undefined) runs.push(run);
    }
    if (runs.length > 0) yield runs;
  }
}

/** Returns the digest with this index from a list of digests. */
export function digestAt(digests: Uint8Array, index: number): Buffer {
  return Buffer.from(digests.buffer, digests.byteOffset + index * DIGEST_SIZE_BYTES, DIGEST_SIZE_BYTES);
}

export function* eachBlock(runs: readonly BlockRun[]): Generator<number> {
  for (const { start, count } of runs) for (let block = start; block < start + count; block++) yield block;
}
