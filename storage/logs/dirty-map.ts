/**
 * The map in a dirty log. It has a bit for each block of a disk, which is 1 if a guest has written the block. An index
 * says which parts of the map have any bits. This saves time when the log of a disk of many TiB is opened while a guest
 * waits, because most of the map was never written.
 *
 * The index is written before the map, and both are synced together. A crash may lose a part of either. That does no
 * harm, because the log then counts all blocks around the lost marks as written (see `DirtyLog`).
 */

import { assignBits, nextSetBit } from "../../protocol/bit-words.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_COUNT_MAX } from "../../protocol/limits.ts";
import type { BlockIndex, BlockRun } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { BitArea, type Candidates, NOWHERE } from "./bit-area.ts";
import { decodeLogHeader, LOG_HEADER_BYTES } from "./log-header.ts";

/** How many blocks have their bits in one page (4 KiB) of the map. */
const PAGE_BLOCKS = 32_768;

export type DirtyMapPlace = { mapOffset: number; indexOffset: number; indexBytes: number };

/**
 * Returns a function that clears the map which an earlier log has left in the file. Call `clearingOf` while the
 * header of the earlier log is still in the file, and call the returned function once that header was replaced.
 * Truncating the file instead is slow: some file systems need a millisecond for each place that a guest wrote to.
 */
export function clearingOf(
  file: ByteFile,
  place: DirtyMapPlace,
  { magic, bootId }: { magic: string; bootId: string },
): () => void {
  const { mapOffset } = place;
  const sizeBytes = file.size();
  if (sizeBytes <= mapOffset) return () => {};
  const sector = new Uint8Array(LOG_HEADER_BYTES);
  file.pread(0, sector);
  const header = decodeLogHeader(sector, magic);
  const isIndexed = typeof header === "object" && header.hasIndex === true;
  // Use the index only if no power was lost since it was written. Otherwise it may lack parts that the map still has.
  if (isIndexed && (header.state === "clean" || (header.state === "open" && header.bootId === bootId))) {
    const blockCount = header.blockCount - (header.tailBlocks ?? 0);
    const map = new DirtyMap(file, { ...place, blockCount });
    // The file may have lost its end.
    if (sizeBytes >= mapOffset + map.sizeBytes) return () => map.clear();
  }
  const blockCount = Math.min(BLOCK_COUNT_MAX, (sizeBytes - mapOffset) * 8);
  return () => new BitArea(file, { offset: mapOffset, blockCount }).storeAll(new BlockBitmap(blockCount));
}

export class DirtyMap {
  readonly #file: ByteFile;
  readonly #indexOffset: number;
  readonly #area: BitArea;
  readonly #blockCount: number;
  /** Blocks per index bit: those of one page of the map, or of several pages if the index is too small. */
  readonly #blocksPerBit: number;
  readonly #index: Uint32Array<ArrayBuffer>;

  constructor(file: ByteFile, options: DirtyMapPlace & { blockCount: number }) {
    const { mapOffset, indexOffset, indexBytes, blockCount } = options;
    this.#file = file;
    this.#indexOffset = indexOffset;
    this.#area = new BitArea(file, { offset: mapOffset, blockCount });
    this.#blockCount = blockCount;
    this.#blocksPerBit = PAGE_BLOCKS * Math.max(1, Math.ceil(blockCount / PAGE_BLOCKS / (indexBytes * 8)));
    this.#index = new Uint32Array(indexBytes / 4);
  }

  get blockCount(): number {
    return this.#blockCount;
  }

  get sizeBytes(): number {
    return this.#area.sizeBytes;
  }

  /**
   * Reads the set of written blocks from the file. Returns undefined if the map is damaged, that is, if it has bits
   * that we never write. `hasIndex` is false for logs of older releases, which have no index.
   */
  load({ hasIndex }: { hasIndex: boolean }): BlockBitmap | undefined {
    // This log has no map, and the index in the file belongs to an earlier log with a larger map. Leave that index as
    // it is, because a crash may bring the header of the earlier log back.
    if (this.#blockCount === 0) return new BlockBitmap(0);
    if (hasIndex) {
      this.#loadIndex();
      return this.#area.load(this.#candidates);
    }
    const bitmap = this.#area.load();
    if (bitmap !== undefined) this.#makeIndex(bitmap);
    return bitmap;
  }

  /** Clears the map wherever its index says that it has bits. The caller must then write the index. */
  clear(): void {
    this.#loadIndex();
    this.#area.storeAll(new BlockBitmap(this.#blockCount), this.#candidates);
  }

  /** Writes the map and its index. The file must have only zeroes in place of the map. */
  begin(bitmap: BlockBitmap): void {
    this.#makeIndex(bitmap);
    this.#area.storeAll(bitmap, NOWHERE);
  }

  /** Makes the file equal to `bitmap`, which must include every block that the file had. */
  storeAll(bitmap: BlockBitmap): void {
    this.#makeIndex(bitmap);
    this.#area.storeAll(bitmap, this.#candidates);
  }

  /**
   * Marks the blocks of `run` as written. Only whole bytes can be written, and a byte has the bits of eight blocks, so
   * `has` must say whether the neighbours of `run` are marked too.
   */
  add(run: BlockRun, has: (block: BlockIndex) => boolean): void {
    const end = Math.min(run.start + run.count, this.#blockCount);
    if (run.start >= end) return;
    if (this.#addToIndex(run.start, end)) this.#storeIndex(this.#bitOf(run.start), this.#bitOf(end - 1));
    this.#area.storeRun(run, true, has);
  }

  readonly #candidates: Candidates = (from) => {
    const bit = nextSetBit(this.#index, this.#bitOf(from), this.#index.length * 32);
    return bit === this.#index.length * 32 ? undefined : Math.max(from, bit * this.#blocksPerBit);
  };

  #loadIndex(): void {
    this.#file.pread(this.#indexOffset, new Uint8Array(this.#index.buffer));
  }

  #makeIndex(bitmap: BlockBitmap): void {
    this.#index.fill(0);
    for (let from = 0; from < this.#blockCount; ) {
      const block = bitmap.next(from, this.#blockCount);
      if (block === undefined) break;
      this.#addToIndex(block, block + 1);
      from = (this.#bitOf(block) + 1) * this.#blocksPerBit;
    }
    this.#storeIndex(0, this.#index.length * 32 - 1);
  }

  /** Marks the blocks from `start` to before `end` in the index. Returns whether that changed the index. */
  #addToIndex(start: BlockIndex, end: BlockIndex): boolean {
    return assignBits(this.#index, this.#bitOf(start), this.#bitOf(end - 1) + 1, true) > 0;
  }

  #storeIndex(firstBit: number, lastBit: number): void {
    const [first, last] = [firstBit >>> 3, lastBit >>> 3];
    const bytes = new Uint8Array(this.#index.buffer, first, last - first + 1);
    this.#file.pwrite(this.#indexOffset + first, bytes);
  }

  #bitOf(block: BlockIndex): number {
    return Math.floor(block / this.#blocksPerBit);
  }
}
