/**
 * Digests of blocks, and the search for blocks that are not zero. The search yields to the event loop between pieces, and
 * does not read ranges that the store knows to be zero.
 */

import { hash } from "node:crypto";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { DIGEST_SIZE_BYTES } from "../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import type { BlockStore } from "./block-store.ts";

const PIECE_BYTES = 1 << 20;
/**
 * How much of a disk the store is asked about at a time, when looking for holes. A complete list could be very long for
 * a fragmented disk.
 */
const WINDOW_BYTES = 64 << 20;
/**
 * While it finds only holes, the store is asked about ever larger parts of the disk, up to this size. This saves time,
 * because a large disk is mostly empty.
 */
const EMPTY_WINDOW_BYTES_MAX = 4 * 2 ** 30;
const ZEROES = Buffer.alloc(PIECE_BYTES);

/**
 * Returns the blocks that are not all zero; undefined if the store cannot tell holes from data. Without `isExact`,
 * allocated blocks that are not in the page cache are not read, and count as not zero. Otherwise a migration would read
 * its disks twice: once here, and once to send them.
 */
export async function allocatedNonZeroBlocks(
  store: BlockStore,
  { isExact = false } = {},
): Promise<BlockBitmap | undefined> {
  const blocks = new BlockBitmap(blockCountOf(store.sizeBytes));
  const buffer = Buffer.allocUnsafeSlow(PIECE_BYTES);
  let windowBytes = WINDOW_BYTES;
  for (let window = 0, next = 0; window < store.sizeBytes; window = next) {
    next = Math.min(window + windowBytes, store.sizeBytes);
    const extents = await store.extents(window, next - window);
    if (extents === undefined) return undefined;
    const isEmpty = extents.every(({ zero }) => zero);
    windowBytes = isEmpty ? Math.min(windowBytes * 2, EMPTY_WINDOW_BYTES_MAX) : WINDOW_BYTES;
    for (const extent of extents) {
      if (extent.zero) continue;
      // Round to whole blocks, because an extent may begin within a block.
      const from = Math.floor(extent.offset / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES;
      const blockEnd = Math.ceil((extent.offset + extent.length) / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES;
      const end = Math.min(blockEnd, store.sizeBytes);
      for (let at = from; at < end; at += PIECE_BYTES) {
        const bytes = buffer.subarray(0, Math.min(PIECE_BYTES, end - at));
        const first = at / BLOCK_SIZE_BYTES;
        if (isExact || (store.isCached?.(at, bytes.length) ?? true)) {
          await store.read(at, bytes, "bulk");
          addNonZero(blocks, first, bytes);
        } else blocks.addRange(first, blockCountOf(bytes.length));
        await setImmediate();
      }
    }
    // Yield after holes too, because a large empty disk takes many passes of this loop.
    await setImmediate();
  }
  return blocks;
}

export function isZero(bytes: Uint8Array): boolean {
  // Most data shows at its ends, and looking there costs far less than a native call.
  if (bytes[0] || bytes[bytes.length - 1]) return false;
  for (let at = 0; at < bytes.length; at += ZEROES.length) {
    const end = Math.min(at + ZEROES.length, bytes.length);
    if (ZEROES.compare(bytes, at, end, 0, end - at) !== 0) return false;
  }
  return true;
}

/** SHA-256, cut to 128 bits. */
export function digestOf(bytes: Uint8Array): Uint8Array {
  return hash("sha256", bytes, "buffer").subarray(0, DIGEST_SIZE_BYTES);
}

/** Returns the digest of each unit of the bytes, back to back. The last unit may be short. */
export function unitDigestsOf(bytes: Uint8Array, unitBytes: number): Uint8Array {
  const count = Math.ceil(bytes.length / unitBytes);
  const digests = new Uint8Array(count * DIGEST_SIZE_BYTES);
  for (let unit = 0; unit < count; unit++)
    digests.set(digestOf(bytes.subarray(unit * unitBytes, (unit + 1) * unitBytes)), unit * DIGEST_SIZE_BYTES);
  return digests;
}

function addNonZero(blocks: BlockBitmap, first: number, bytes: Uint8Array): void {
  if (isZero(bytes)) return;
  for (let at = 0; at < bytes.length; at += BLOCK_SIZE_BYTES) {
    if (!isZero(bytes.subarray(at, at + BLOCK_SIZE_BYTES))) blocks.add(first + at / BLOCK_SIZE_BYTES);
  }
}
