/**
 * The map of a dirty log (one bit for each block of a virtual disk, set if a guest has written the block), and what the
 * log's header says about the map.
 *
 * Blocks at the end of the disk may have no bits in the map; they count as written. This is so for the new blocks of a
 * disk that has grown. If no block has a bit, there is no map: either every block was written, or the host's full disk
 * had no space for a map. In the second case, the file says that every block was written, but the log still knows in
 * memory which blocks really were.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type { BlockIndex, BlockRun } from "../../protocol/units.ts";
import { isDiskFull } from "../errors.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { DirtyMap, type DirtyMapPlace } from "./dirty-map.ts";
import type { LogHeader } from "./log-header.ts";

/**
 * A map up to this size gets its disk space when it is made, because the host's disk may be full later. The map of a
 * virtual disk above 128 GiB is larger and stays sparse.
 */
const ALLOCATED_BYTES_MAX = 4 << 20;

type MapFacts = Required<Pick<LogHeader, "blockCount" | "tailBlocks" | "hasIndex">>;

export class LogMap {
  readonly #file: ByteFile;
  readonly #place: DirtyMapPlace;
  #map: DirtyMap;
  #blockCount: number;
  /** How many blocks at the end of the disk have no bits in the map. They count as written. */
  #tailBlocks = 0;
  /**
   * False once the log has given up its map, because the disk was full or every block was written. The map's old bits
   * may still be in the file, but no longer count.
   */
  #hasIndex = true;

  constructor(file: ByteFile, { blockCount, ...place }: DirtyMapPlace & { blockCount: number }) {
    this.#file = file;
    this.#place = place;
    this.#blockCount = blockCount;
    this.#map = this.#mapOf(blockCount);
  }

  /** The fields of the log's next header that describe the map. */
  get facts(): MapFacts {
    return { blockCount: this.#blockCount, tailBlocks: this.#tailBlocks, hasIndex: this.#hasIndex };
  }

  /** Whether the bitmap was abandoned. The file then says that every block is written, and needs no more space. */
  get isGivenUp(): boolean {
    return !this.#hasIndex;
  }

  /**
   * Prepares the map of a new log, and makes the file long enough for the map. Once the map's part of the file has
   * only zeroes, call `begin`, which writes the map.
   */
  make(written: BlockBitmap): void {
    this.#tailBlocks = isFull(written) ? this.#blockCount : 0;
    this.#hasIndex = true;
    this.#map = this.#mapOf(this.#blockCount - this.#tailBlocks);
    this.#extendFor(this.#map);
  }

  begin(written: BlockBitmap): void {
    this.#map.begin(written);
  }

  /**
   * Reads the written blocks from the file that has this header. Returns a text with the reason if the file cannot be
   * trusted.
   */
  load({ blockCount, tailBlocks = 0, hasIndex = false }: LogHeader): BlockBitmap | string {
    if (tailBlocks > blockCount) return "its header is damaged";
    this.#blockCount = blockCount;
    this.#tailBlocks = tailBlocks;
    this.#hasIndex = hasIndex || tailBlocks < blockCount;
    this.#map = this.#mapOf(blockCount - tailBlocks);
    const [fileBytes, sizeBytes] = [this.#file.size(), this.#place.mapOffset + this.#map.sizeBytes];
    if (fileBytes < sizeBytes) return `it has ${fileBytes} bytes and not ${sizeBytes}`;
    const written = this.#map.load({ hasIndex });
    if (written === undefined) return "its bitmap has bits beyond the last block";
    written.grow(blockCount, { isSet: true });
    return written;
  }

  /**
   * Adds new blocks at the end of the disk, which count as written. Changes memory only, until the header is written.
   */
  append(addedBlocks: number): void {
    this.#blockCount += addedBlocks;
    this.#tailBlocks += addedBlocks;
  }

  /** Marks the blocks of `run` as written: see `DirtyMap.add`. */
  add(run: BlockRun, has: (block: BlockIndex) => boolean): void {
    this.#map.add(run, has);
  }

  /**
   * Writes the map of written blocks. `written` must include all blocks that were in the map before, and the caller
   * must write the log's header afterwards. On a full disk, this gives up the map, so that every block counts as
   * written; if `needsMap` is set, it fails instead.
   */
  store(written: BlockBitmap, { needsMap }: { needsMap: boolean }): void {
    try {
      if (isFull(written)) this.giveUp();
      else this.#map.storeAll(written);
    } catch (error) {
      if (needsMap || !isDiskFull(error)) throw error;
      this.giveUp();
    }
  }

  /** Gives up the map. As soon as the log's next header is written, the file says that every block is written. */
  giveUp(): void {
    this.#tailBlocks = this.#blockCount;
    this.#map = this.#mapOf(0);
    this.#hasIndex = false;
  }

  /**
   * Makes a new map after the old one was given up; undefined if the disk has no space. Once the new map is on disk,
   * call `confirm`, then write the header. `confirm` returns false if the map was given up again meanwhile.
   */
  makeAgain(written: BlockBitmap): { confirm(): boolean } | undefined {
    const map = this.#mapOf(this.#blockCount);
    try {
      this.#extendFor(map);
      map.begin(written);
    } catch (error) {
      if (isDiskFull(error)) return undefined;
      throw error;
    }
    this.#map = map;
    const confirm = (): boolean => {
      if (this.#map !== map) return false;
      this.#tailBlocks = this.#blockCount - map.blockCount;
      this.#hasIndex = true;
      return true;
    };
    return { confirm };
  }

  #extendFor(map: DirtyMap): void {
    const sizeBytes = this.#place.mapOffset + map.sizeBytes;
    if (this.#file.size() < sizeBytes) this.#file.pwrite(sizeBytes - 1, new Uint8Array(1));
    if (map.sizeBytes <= ALLOCATED_BYTES_MAX) this.#file.allocate?.(this.#place.mapOffset, map.sizeBytes);
  }

  #mapOf(blockCount: number): DirtyMap {
    return new DirtyMap(this.#file, { ...this.#place, blockCount });
  }
}

export const isFull = (written: BlockBitmap): boolean => written.population === written.blockCount;
