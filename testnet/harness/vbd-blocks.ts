/**
 * Reads the blocks of a disk's file, to check what a migration reports. Use it only for files that no process writes
 * to, such as the copy on a host that the domain has left.
 */

import { createHash } from "node:crypto";
import { createReadStream } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { crc32 } from "node:zlib";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";

/**
 * One checksum (CRC-32) for each block. The chance that two different blocks have the same is one in four thousand
 * million.
 */
export type BlockSums = Uint32Array;

const READ_BYTES = 1 << 20;

export async function readBlockSums(path: string): Promise<BlockSums> {
  const store = FileBlockStore.open(path, { readOnly: true });
  try {
    const sums = new Uint32Array(Math.ceil(store.sizeBytes / BLOCK_SIZE_BYTES)).fill(ZERO_SUM);
    const extents = (await store.extents(0, store.sizeBytes)) ?? [
      { offset: 0, length: store.sizeBytes, hole: false, zero: false },
    ];
    const buffer = Buffer.alloc(READ_BYTES);
    for (const { offset, length, hole } of extents) {
      if (hole) continue;
      // The data may begin inside one of our blocks, because the file system's blocks may be smaller. So start
      // reading at the beginning of that block.
      const end = Math.min(
        Math.ceil((offset + length) / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES,
        store.sizeBytes,
      );
      for (let at = offset - (offset % BLOCK_SIZE_BYTES); at < end; at += READ_BYTES) {
        const bytes = buffer.subarray(0, Math.min(READ_BYTES, end - at));
        await store.read(at, bytes);
        sumBlocks(bytes, sums.subarray(at / BLOCK_SIZE_BYTES));
        await setImmediate();
      }
    }
    return sums;
  } finally {
    await store.close();
  }
}

/** Returns how many blocks contain anything but zeroes. */
export function countNonZero(sums: BlockSums): number {
  return sums.reduce((count, sum) => count + (sum === ZERO_SUM ? 0 : 1), 0);
}

export function countDiffering(one: BlockSums, other: BlockSums): number {
  return one.reduce((count, sum, block) => count + (sum === other[block] ? 0 : 1), 0);
}

export async function sha256OfFile(path: string): Promise<string> {
  const hash = createHash("sha256");
  for await (const chunk of createReadStream(path, { highWaterMark: READ_BYTES }))
    hash.update(chunk as Buffer);
  return hash.digest("hex");
}

const ZERO_SUM = crc32(new Uint8Array(BLOCK_SIZE_BYTES));

function sumBlocks(bytes: Buffer, sums: BlockSums): void {
  for (let at = 0; at < bytes.length; at += BLOCK_SIZE_BYTES) {
    const block = bytes.subarray(at, at + BLOCK_SIZE_BYTES);
    const isShort = block.length < BLOCK_SIZE_BYTES;
    // A short last block counts as if it were filled up with zeroes.
    sums[at / BLOCK_SIZE_BYTES] = crc32(isShort ? Buffer.concat([block], BLOCK_SIZE_BYTES) : block);
  }
}
