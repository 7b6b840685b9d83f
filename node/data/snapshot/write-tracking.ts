/**
 * Tells each of several readers which blocks a VM has written since that reader last asked. The attachment has only one
 * set of written blocks, so it is collected here and added to every reader's tracker. All of this is in memory.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { PointAccess } from "../attachment/domain-cut.ts";

type WriteSource = Pick<PointAccess, "writtenSince" | "uncollected">;
/** One set of blocks for each disk; undefined if some writes were missed. */
type Written = readonly BlockBitmap[] | undefined;

/** The writes since one moment. A tracker that has missed a write returns undefined for good. */
export type WriteTracker = {
  /** Returns the writes, and starts anew. Call this only within `Disks.hold`. */
  take(): Written;
  /**
   * Returns a copy of the writes. Outside `Disks.hold`, direct writes are included only up to the last
   * `Attachment.harvest`.
   */
  peek(): Written;
  stop(): void;
};

export class WriteTracking {
  #source: WriteSource;
  readonly #tracked = new Map<WriteTracker, readonly BlockBitmap[]>();

  constructor(source: WriteSource) {
    this.#source = source;
  }

  /** Returns the tracking of a stopped VM, which writes nothing. */
  static ofStopped(blockCounts: readonly number[]): WriteTracking {
    return new WriteTracking(silent(blockCounts.map((count) => new BlockBitmap(count))));
  }

  /** The size of each disk in blocks; undefined while writes are not known. */
  get blockCounts(): readonly number[] | undefined {
    return this.#source.uncollected()?.map(({ blockCount }) => blockCount);
  }

  /** Tracks the writes from now on, until the tracker is stopped. Call this only within `Disks.hold`. */
  track(): WriteTracker {
    this.#add(this.#source.writtenSince());
    const tracker: WriteTracker = {
      take: () => {
        this.#add(this.#source.writtenSince());
        const blocks = this.#tracked.get(tracker);
        if (blocks !== undefined) this.#tracked.set(tracker, emptied(blocks));
        return blocks;
      },
      peek: () => {
        const blocks = this.#tracked.get(tracker)?.map((bitmap) => bitmap.clone());
        const uncollected = this.#source.uncollected();
        return blocks && uncollected && addTo(blocks, uncollected);
      },
      stop: () => void this.#tracked.delete(tracker),
    };
    const uncollected = this.#source.uncollected();
    if (uncollected !== undefined) this.#tracked.set(tracker, emptied(uncollected));
    return tracker;
  }

  /** Collects the last writes of a guest that has ended. The trackers stay valid while its files are unchanged. */
  finish(): void {
    const last = this.#source.uncollected();
    this.#add(last);
    this.#source = silent(last);
  }

  #add(written: Written): void {
    if (written === undefined) this.#tracked.clear();
    else for (const blocks of this.#tracked.values()) addTo(blocks, written);
  }
}

/** Adds `written` to `sets`, and returns `sets`. A set is extended first if its disk has grown. */
export function addTo(sets: readonly BlockBitmap[], written: readonly BlockBitmap[]): readonly BlockBitmap[] {
  for (const [vbd, blocks] of sets.entries()) {
    const more = written[vbd]!;
    if (more.blockCount > blocks.blockCount) blocks.grow(more.blockCount, { isSet: false });
    blocks.union(more);
  }
  return sets;
}

function emptied(sets: readonly BlockBitmap[]): BlockBitmap[] {
  return sets.map(({ blockCount }) => new BlockBitmap(blockCount));
}

/** Returns a source without writes, for disks of the sizes of `like`. */
function silent(like: Written): WriteSource {
  const none = (): Written => like && emptied(like);
  return { writtenSince: none, uncollected: none };
}
