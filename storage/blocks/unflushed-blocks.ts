/**
 * The blocks of a virtual disk whose contents may be lost if the host loses power. Before the first flush these are all
 * blocks: an earlier process may have written to the disk and been killed, so that correct data is only in the page
 * cache.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type { BlockRun } from "../../protocol/units.ts";
import type { Completion } from "./block-store.ts";

export class UnflushedBlocks {
  readonly #blockCount: number;
  /** Blocks written since the last flush began. */
  #landed: BlockBitmap;
  /** The blocks that the flushes in progress are putting on disk, one set per flush. */
  readonly #flushing = new Set<BlockBitmap>();

  constructor(blockCount: number) {
    this.#blockCount = blockCount;
    this.#landed = BlockBitmap.full(blockCount);
  }

  /**
   * Notes that blocks were written. Call this after the write has ended, because a flush covers only writes that
   * ended before it began.
   */
  add({ start, count }: BlockRun): void {
    this.#landed.addRange(start, count);
  }

  /** Returns all blocks whose contents may be lost. The caller may change the returned set. */
  blocks(): BlockBitmap {
    const all = this.#landed.clone();
    for (const blocks of this.#flushing) all.union(blocks);
    return all;
  }

  /** Runs `flush`, after which the blocks written before it are safe. If it fails, they still count as unflushed. */
  async flush(flush: () => Completion): Promise<void> {
    const flushed = this.#landed;
    this.#landed = new BlockBitmap(this.#blockCount);
    this.#flushing.add(flushed);
    try {
      await flush();
    } catch (error) {
      this.#landed.union(flushed);
      throw error;
    } finally {
      this.#flushing.delete(flushed);
    }
  }
}
