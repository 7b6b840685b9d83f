/**
 * The bytes of one virtual disk. Every implementation passes `test/contract/block-store.contract.ts`.
 *
 * An operation may complete at once (page cache, memory) or later: it returns nothing or a promise. `await` works
 * with both; the NBD server's hot path checks first and avoids the promise. A failed operation throws or rejects with
 * a `StorageError`; callers must expect both. Ranges are in bytes, need no alignment, and must lie inside the store.
 * A caller that takes ranges from a peer checks them first; a range outside is refused with `STORAGE_OUT_OF_RANGE`.
 *
 * A completed write is visible to every later read, but durable only after a later `flush`.
 */

import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import { StorageError } from "../errors.ts";

export type Completion = void | Promise<void>;

/**
 * What the store knows about a range. `hole`: no space is allocated for it. `zero`: it certainly reads as zero, which
 * on some devices a hole does not.
 */
export type Extent = { offset: number; length: number; hole: boolean; zero: boolean };

/** The client that requested a write. The write may have to wait for long, until a full disk has space again. */
export interface Writer {
  /** The client has gone: a write that is not on the disk yet may be dropped. */
  readonly hasLeft: boolean;
  /**
   * Returns `data`, or a copy of it, that stays unchanged until the write completes. Called at most once per write.
   */
  keep(data: Uint8Array): Uint8Array;
}

export interface BlockStore {
  readonly sizeBytes: number;
  /**
   * Fills `target` with the bytes from `offset`. `bulk`: the caller reads much of the store, and only once. Where the
   * system can, such reads leave the host's page cache to the guests and do not make the event loop wait for a disk.
   */
  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion;
  /**
   * Whether the range can be read without waiting for a disk. Only a hint, for callers that would rather skip a read
   * than wait. Absent if a store never waits.
   */
  isCached?(offset: number, length: number): boolean;
  /** Writes `data` at `offset`. The caller may reuse `data` once this has completed. */
  write(offset: number, data: Uint8Array, writer?: Writer): Completion;
  /** Makes the range read as zero. `mayUnmap` allows freeing its space. */
  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }, writer?: Writer): Completion;
  /** Discards the contents of the range, which reads as zero or unchanged afterwards. */
  trim(offset: number, length: number, writer?: Writer): Completion;
  /** Puts all writes on disk that completed before this call. */
  flush(): Completion;
  /**
   * Returns which parts of the range are allocated, in order and without gaps; undefined if the store cannot tell.
   */
  extents(
    offset: number,
    length: number,
  ): readonly Extent[] | undefined | Promise<readonly Extent[] | undefined>;
  /**
   * Whether a block that reads as zero stays so until it is written. In a thin pool that does not zero, a write to a part of
   * a new chunk uncovers old data in its rest. Absent if it always does.
   */
  keepsZeroes?(): Promise<boolean>;
  /** Extends the store to `sizeBytes`, after the underlying file or device grew. Absent if a store never grows. */
  grow?(sizeBytes: number): Completion;
  /** Waits for operations in flight, then closes. Idempotent. */
  close(): Promise<void>;
}

/** Throws `STORAGE_OUT_OF_RANGE` unless the bytes lie inside a store of `sizeBytes`. */
export function checkRange(offset: number, length: number, sizeBytes: number): void {
  // This form of the comparison also rejects NaN.
  if (offset >= 0 && length >= 0 && offset + length <= sizeBytes) {
    if (Number.isInteger(offset) && Number.isInteger(length)) return;
  }
  throw new StorageError({ code: "STORAGE_OUT_OF_RANGE", offset, length, sizeBytes });
}

/** Returns the blocks that the byte range touches, fully or partly. None for an empty range. */
export function blocksTouched(offset: number, length: number): BlockRun {
  const start = Math.floor(offset / BLOCK_SIZE_BYTES);
  if (length === 0) return { start, count: 0 };
  return { start, count: Math.floor((offset + length - 1) / BLOCK_SIZE_BYTES) - start + 1 };
}

/** Returns the blocks that the byte range covers completely. The last block of the disk ends at `sizeBytes`. */
export function blocksCovered(offset: number, length: number, sizeBytes: number): BlockRun {
  const start = Math.ceil(offset / BLOCK_SIZE_BYTES);
  const end =
    offset + length === sizeBytes
      ? Math.ceil(sizeBytes / BLOCK_SIZE_BYTES)
      : Math.floor((offset + length) / BLOCK_SIZE_BYTES);
  return { start, count: length === 0 ? 0 : Math.max(0, end - start) };
}

/** Appends an extent, or extends the last one if both have the same properties. */
export function pushExtent(extents: Extent[], extent: Extent): void {
  if (extent.length === 0) return;
  const last = extents.at(-1);
  if (last !== undefined && last.hole === extent.hole && last.zero === extent.zero) {
    last.length += extent.length;
  } else {
    extents.push(extent);
  }
}
