/**
 * Computes digests of a disk's contents, by which two hosts compare their copies. Also finds the blocks that are not
 * zero.
 *
 * Uses memory for one region (4 MiB) at most, and yields to the event loop between pieces. Ranges that the store
 * knows to be zero are not read, so a sparse file costs only its data.
 */

import { hash } from "node:crypto";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { DIGEST_SIZE_BYTES, HASH_REGION_BLOCKS } from "../../protocol/limits.ts";
import type { HashLevel } from "../../protocol/messages.ts";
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

/** Which digests are meant: those of `count` blocks or regions (4 MiB each), beginning with number `start`. */
export type DigestRange = { level: HashLevel; start: number; count: number };

/** Returns how many blocks or regions (4 MiB each) a disk has, depending on `level`. */
export function digestCountOf(sizeBytes: number, level: HashLevel): number {
  return Math.ceil(sizeBytes / unitBytesOf(level));
}

/**
 * Returns a digest for each region or block in `range`, back to back: SHA-256, cut to 128 bits. The last region or
 * block of a disk may be short.
 */
export async function digestsOf(
  store: BlockStore,
  range: DigestRange,
  onRead?: (bytes: number) => void,
): Promise<Uint8Array> {
  const { level, start, count } = range;
  assert(start >= 0 && count >= 0 && start + count <= digestCountOf(store.sizeBytes, level));
  const unitBytes = unitBytesOf(level);
  const digests = new Uint8Array(count * DIGEST_SIZE_BYTES);
  const ofZeroes = new Map<number, Uint8Array>();
  const buffer = Buffer.allocUnsafeSlow(Math.max(unitBytes, PIECE_BYTES));
  const unitsPerTurn = Math.max(1, PIECE_BYTES / unitBytes);
  const rangeEnd = Math.min((start + count) * unitBytes, store.sizeBytes);
  const zeroes = new KnownZeroes(store, rangeEnd);
  for (let first = 0; first < count; first += unitsPerTurn) {
    const units = Math.min(unitsPerTurn, count - first);
    const offset = (start + first) * unitBytes;
    const length = Math.min(units * unitBytes, store.sizeBytes - offset);
    const zero = await zeroes.has(offset, length);
    const bytes = buffer.subarray(0, length);
    if (!zero) {
      await readInPieces(store, offset, bytes);
      onRead?.(length);
    }
    for (let unit = 0; unit < units; unit++) {
      const part = bytes.subarray(unit * unitBytes, Math.min((unit + 1) * unitBytes, length));
      const digest = zero ? digestOfZeroes(ofZeroes, part.length) : digestOf(part);
      digests.set(digest, (first + unit) * DIGEST_SIZE_BYTES);
    }
    await setImmediate();
  }
  return digests;
}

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
  for (let at = 0; at < bytes.length; at += ZEROES.length) {
    const end = Math.min(at + ZEROES.length, bytes.length);
    if (ZEROES.compare(bytes, at, end, 0, end - at) !== 0) return false;
  }
  return true;
}

function unitBytesOf(level: HashLevel): number {
  return level === "block" ? BLOCK_SIZE_BYTES : HASH_REGION_BLOCKS * BLOCK_SIZE_BYTES;
}

/**
 * Looks up ranges that the store knows to be zero, from front to back. Looks further ahead while it finds only
 * zeroes.
 */
class KnownZeroes {
  readonly #store: BlockStore;
  readonly #end: number;
  #zeroUntil = 0;
  #aheadBytes = 0;

  constructor(store: BlockStore, end: number) {
    this.#store = store;
    this.#end = end;
  }

  async has(offset: number, length: number): Promise<boolean> {
    if (offset + length <= this.#zeroUntil) return true;
    const asked = Math.min(Math.max(length, this.#aheadBytes), this.#end - offset);
    const extents = await this.#store.extents(offset, asked);
    const data = extents?.find(({ zero }) => !zero)?.offset ?? offset + asked;
    this.#zeroUntil = extents === undefined ? 0 : data;
    this.#aheadBytes = this.#zeroUntil === offset + asked ? Math.min(asked * 2, EMPTY_WINDOW_BYTES_MAX) : 0;
    return offset + length <= this.#zeroUntil;
  }
}

async function readInPieces(store: BlockStore, offset: number, target: Uint8Array): Promise<void> {
  for (let at = 0; at < target.length; at += PIECE_BYTES) {
    if (at > 0) await setImmediate();
    await store.read(offset + at, target.subarray(at, Math.min(at + PIECE_BYTES, target.length)), "bulk");
  }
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

function digestOfZeroes(known: Map<number, Uint8Array>, length: number): Uint8Array {
  let digest = known.get(length);
  if (digest === undefined) known.set(length, (digest = digestOf(new Uint8Array(length))));
  return digest;
}

function addNonZero(blocks: BlockBitmap, first: number, bytes: Uint8Array): void {
  if (isZero(bytes)) return;
  for (let at = 0; at < bytes.length; at += BLOCK_SIZE_BYTES) {
    if (!isZero(bytes.subarray(at, at + BLOCK_SIZE_BYTES))) blocks.add(first + at / BLOCK_SIZE_BYTES);
  }
}
