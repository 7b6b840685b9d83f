/** Finds out which parts of a disk are zero, so that their contents need not be copied. */

import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../protocol/units.ts";
import { type BlockStore, blocksCovered } from "./block-store.ts";
import { isZero } from "./digests.ts";

/** How many blocks one search for holes covers. It begins at the minimum, and doubles while it finds only zeroes. */
const WINDOW_BLOCKS_MIN = (64 << 20) / BLOCK_SIZE_BYTES;
const WINDOW_BLOCKS_MAX = (4 * 2 ** 30) / BLOCK_SIZE_BYTES;

export type ZeroPart = { from: number; to: number; isZero: boolean };
export type KnownRun = BlockRun & { isZero: boolean };

/** Splits `bytes` at block boundaries into parts that are all zero and parts that are not. */
export function zeroParts(bytes: Uint8Array): ZeroPart[] {
  const parts: ZeroPart[] = [];
  for (let from = 0; from < bytes.length; from += BLOCK_SIZE_BYTES) {
    const to = Math.min(from + BLOCK_SIZE_BYTES, bytes.length);
    const part = { from, to, isZero: isZero(bytes.subarray(from, to)) };
    const last = parts.at(-1);
    if (last?.isZero === part.isZero) last.to = to;
    else parts.push(part);
  }
  return parts;
}

/** Splits a long run of blocks into those that the store knows to be zero, and others. Reads no contents. */
export async function* knownZeroes(
  store: Pick<BlockStore, "sizeBytes" | "extents">,
  run: BlockRun,
): AsyncGenerator<KnownRun> {
  const end = run.start + run.count;
  let windowBlocks = WINDOW_BLOCKS_MIN;
  for (let start = run.start; start < end; ) {
    const count = Math.min(windowBlocks, end - start);
    const { offset, length } = byteRangeOf({ start, count }, store.sizeBytes);
    const extents = (await store.extents(offset, length)) ?? [];
    const stop = start + count;
    const isEmpty = extents.length > 0 && extents.every(({ zero }) => zero);
    windowBlocks = isEmpty ? Math.min(windowBlocks * 2, WINDOW_BLOCKS_MAX) : WINDOW_BLOCKS_MIN;
    for (const extent of extents) {
      const zeroes = blocksCovered(extent.offset, extent.length, store.sizeBytes);
      if (!extent.zero || zeroes.count === 0) continue;
      if (zeroes.start > start) yield { start, count: zeroes.start - start, isZero: false };
      yield { ...zeroes, isZero: true };
      start = zeroes.start + zeroes.count;
    }
    if (start < stop) yield { start, count: stop - start, isZero: false };
    start = stop;
  }
}
