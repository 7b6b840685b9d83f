/** The units used throughout Sojourn. A name ends with its unit: `sizeBytes`, `dirtyBlocksMax`. */

/** Index of one block of a disk, from 0. */
export type BlockIndex = number;

/**
 * Counts how often a VM has changed hosts, from 1: each handover adds one. If two hosts claim a VM, the one with the
 * higher number is right.
 */
export type Generation = number;

/** Adjacent blocks: `count` of them from `start`. */
export type BlockRun = { readonly start: BlockIndex; readonly count: number };

/**
 * Size of a block, the unit of every bitmap. File systems write 4 KiB at a time; with blocks of 512 bytes, the
 * bitmaps would be eight times larger and the downtime too long (paper §1.5).
 */
export const BLOCK_SIZE_BYTES = 4096;

/** Returns how many blocks a disk of this size has. The last block may be short. */
export function blockCountOf(sizeBytes: number): number {
  return Math.ceil(sizeBytes / BLOCK_SIZE_BYTES);
}

/** Returns the byte range of `run`, cut off at the disk's size `sizeBytes`. */
export function byteRangeOf(run: BlockRun, sizeBytes: number): { offset: number; length: number } {
  const offset = run.start * BLOCK_SIZE_BYTES;
  return { offset, length: Math.min(run.count * BLOCK_SIZE_BYTES, sizeBytes - offset) };
}
