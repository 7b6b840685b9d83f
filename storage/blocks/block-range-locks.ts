/**
 * Locks on runs of blocks, held by operations in flight. Kept as a list, because there are only as many locks as
 * requests in flight, and one run may cover a whole disk.
 */

import type { BlockIndex, BlockRun } from "../../protocol/units.ts";

/** A lock on the blocks [`start`, `end`). `released` resolves on release, and never rejects. */
export type BlockRangeLock = { start: BlockIndex; end: BlockIndex; released: Promise<void> };

export class BlockRangeLocks {
  readonly #locks = new Set<BlockRangeLock>();

  /** Locks the run at once, even if other locks overlap it. Returns the function that releases the lock. */
  acquire(run: BlockRun): () => void {
    const { promise, resolve } = Promise.withResolvers<void>();
    const lock = { start: run.start, end: run.start + run.count, released: promise };
    this.#locks.add(lock);
    return () => {
      this.#locks.delete(lock);
      resolve();
    };
  }

  /** Returns the lock with the lowest start among those that overlap `run`. */
  first(run: BlockRun): BlockRangeLock | undefined {
    let first: BlockRangeLock | undefined;
    for (const lock of this.#locks) {
      const overlaps = lock.start < run.start + run.count && lock.end > run.start;
      if (overlaps && (first === undefined || lock.start < first.start)) first = lock;
    }
    return first;
  }

  /** Completes when a lock that overlaps `run` is released; undefined if there is none. */
  released(run: BlockRun): Promise<void> | undefined {
    return this.#locks.size === 0 ? undefined : this.first(run)?.released;
  }

  async allReleased(): Promise<void> {
    while (this.#locks.size > 0) await Promise.all([...this.#locks].map((lock) => lock.released));
  }
}
