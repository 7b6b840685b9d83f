/**
 * Reads a disk of a replica as it was at one complete recovery point, while newer points overwrite the replica.
 *
 *    read the replica ──▶ replace each block that is in an undo log by now; the oldest log wins
 *
 * A block is in an undo log before it is overwritten. So whatever changed during the read is among the replaced blocks.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, blockCountOf } from "../../protocol/units.ts";
import { type BlockStore, blocksTouched, type Extent } from "../blocks/block-store.ts";
import { ReadOnlyStore } from "../blocks/read-only-store.ts";
import { runsIn, withData } from "../blocks/replaced-blocks.ts";
import { readAround } from "../blocks/unreadable.ts";
import { StorageError } from "../errors.ts";
import { SUM_UNKNOWN, sumsOf } from "../sums/block-sum.ts";
import type { SumFile } from "../sums/sum-file.ts";
import { inWholeBlocks, withLostData } from "../sums/summed-store.ts";
import type { Overlaid } from "./undo-index.ts";
import type { UndoSegment } from "./undo-log.ts";

/**
 * Gives the old contents of the blocks overwritten since a recovery point. What its methods return may change during
 * any `await`.
 */
export type WayBack = {
  /** The undo logs from the recovery point until now, oldest first. */
  segments(): readonly UndoSegment[];
  /** Rises whenever a rollback has restored blocks to the replica and removed them from an undo log. */
  rollBacks(): number;
};

/** `sums`: checksums for the replica's blocks that are in no undo log. `errorFor` makes a failed read's error. */
export type PointCheck = { sums: SumFile; errorFor(block: BlockIndex): Error };

export class PointView extends ReadOnlyStore {
  readonly #copy: BlockStore;
  readonly #way: WayBack;
  readonly #check: PointCheck | undefined;

  /** `copy` must have the size that the disk had at the recovery point. Closing this view closes `copy` too. */
  constructor(copy: BlockStore, way: WayBack, check?: PointCheck) {
    super(copy.sizeBytes);
    this.#copy = copy;
    this.#way = way;
    this.#check = check;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await inWholeBlocks({ offset, target, sizeBytes: this.sizeBytes }, (start, blocks) =>
      this.#read(start * BLOCK_SIZE_BYTES, blocks, purpose),
    );
  }

  #read(offset: number, target: Uint8Array, purpose: "bulk" | undefined): Promise<void> {
    return this.#steadily(
      () => readAround(this.#copy, offset, target, purpose),
      (unreadable, segments) => {
        const lost = unreadable.find(
          (block) => !segments.some(({ blocks }) => block < blocks.blockCount && blocks.has(block)),
        );
        if (lost !== undefined) throw this.#check?.errorFor(lost) ?? unreadableError(lost);
        const run = blocksTouched(offset, target.length);
        const sums = this.#check?.sums.expected(run);
        overlay(segments, run, { contents: target, sums });
        if (sums === undefined) return;
        const found = sumsOf(target);
        const bad = sums.findIndex((sum, at) => sum !== SUM_UNKNOWN && sum !== found[at]);
        if (bad >= 0) throw this.#check!.errorFor(run.start + bad);
      },
    );
  }

  extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    return this.#steadily(
      () => this.#copy.extents(offset, length),
      (extents, segments) =>
        extents &&
        withData(this.#check ? withLostData(extents, this.#check.sums) : extents, blocksOf(segments)),
    );
  }

  close(): Promise<void> {
    return this.#copy.close();
  }

  /**
   * Reads the replica with `ask`, then applies the undo logs with `correct`. Repeats the read if a rollback happened
   * meanwhile.
   */
  async #steadily<Answer, Result>(
    ask: () => Answer | Promise<Answer>,
    correct: (answer: Answer, segments: readonly UndoSegment[]) => Result,
  ): Promise<Result> {
    for (;;) {
      const before = this.#way.rollBacks();
      const answer = await ask();
      if (this.#way.rollBacks() === before) return correct(answer, this.#way.segments());
    }
  }
}

/** Returns the checksums that the blocks had at the recovery point. */
export function sumsAtPoint(present: SumFile, segments: readonly UndoSegment[], run: BlockRun): Uint32Array {
  const sums = present.expected(run);
  overlay(segments, run, { sums });
  return sums;
}

/** Returns the blocks of a disk of this size that are in any of the undo logs. */
export function changedBlocks(segments: readonly UndoSegment[], sizeBytes: number): BlockBitmap {
  return unionOf(blocksOf(segments), sizeBytes);
}

/** Returns the union of the sets, for a disk of `sizeBytes`. The sets may be longer or shorter than that. */
export function unionOf(sets: readonly BlockBitmap[], sizeBytes: number): BlockBitmap {
  const all = new BlockBitmap(blockCountOf(sizeBytes));
  for (const set of sets) {
    if (set.blockCount <= all.blockCount) all.union(set);
    else
      for (const run of runsIn(set, { start: 0, count: all.blockCount })) all.addRange(run.start, run.count);
  }
  return all;
}

function unreadableError(block: BlockIndex): StorageError {
  const reason = `the block at byte ${block * BLOCK_SIZE_BYTES} cannot be read`;
  return new StorageError({ code: "STORAGE_IO", operation: "read", reason });
}

function blocksOf(segments: readonly UndoSegment[]): BlockBitmap[] {
  return segments.map(({ blocks }) => blocks);
}

function overlay(segments: readonly UndoSegment[], run: BlockRun, target: Overlaid): void {
  // Apply the oldest log last: if several logs have a block, the oldest has its contents at the point.
  for (const segment of segments.toReversed()) segment.overlay(run, target);
}
