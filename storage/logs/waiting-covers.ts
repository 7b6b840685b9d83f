/**
 * Writes that wait for the dirty log (the record of which blocks a guest has written). Before a write to new blocks,
 * the log must mark the regions around them (4 MiB each) as active on disk; `DirtyLog` says why.
 */

import type { BlockRun } from "../../protocol/units.ts";
import { type StorageError, storageErrorOf } from "../errors.ts";

type Cover = { run: BlockRun; resolve: () => void; reject: (error: StorageError) => void };

export type CoverSteps = {
  /**
   * Marks the regions (4 MiB each) of these runs as active on disk, so that writes to new blocks in them may begin.
   * Does this for as many regions as there is room for.
   */
  activate: (runs: readonly BlockRun[]) => Promise<void>;
  /**
   * Marks the blocks of a run as written, up to the first region (4 MiB) that is not marked as active on disk.
   * Returns the rest of the run.
   */
  setWhereActive: (run: BlockRun) => BlockRun | undefined;
  /** Records in the log that `activate` failed, and returns the error for waiting writes. */
  failed: (error: unknown) => StorageError;
};

export class WaitingCovers {
  readonly #steps: CoverSteps;
  /** The waiting writes, in the order of their arrival. */
  #covers: Cover[] = [];
  #activating: Promise<void> | undefined;

  constructor(steps: CoverSteps) {
    this.#steps = steps;
  }

  /** Completes when no write waits any more, even after a failure; undefined if none waits now. */
  get settled(): Promise<void> | undefined {
    return this.#activating;
  }

  wait(run: BlockRun): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#covers.push({ run, resolve, reject });
      this.#activating ??= this.#activate();
    });
  }

  /**
   * Marks the regions (4 MiB each) of all waiting writes as active, with one disk flush. If there is no room for all
   * regions, repeats this until no write waits.
   */
  async #activate(): Promise<void> {
    try {
      // Wait a microtask, so that all writes of this tick share the first disk flush.
      await null;
      while (this.#covers.length > 0) {
        await this.#steps.activate(this.#covers.map(({ run }) => run));
        this.#advance();
      }
    } catch (error) {
      const failure = this.#steps.failed(error);
      for (const cover of this.#covers.splice(0)) cover.reject(failure);
    } finally {
      this.#activating = undefined;
    }
  }

  #advance(): void {
    for (const cover of this.#covers.splice(0)) {
      try {
        const rest = this.#steps.setWhereActive(cover.run);
        if (rest === undefined) cover.resolve();
        else this.#covers.push({ ...cover, run: rest });
      } catch (error) {
        cover.reject(storageErrorOf(error, "cover"));
      }
    }
  }
}
