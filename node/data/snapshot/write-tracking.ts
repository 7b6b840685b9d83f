/**
 * Tells each of several readers which blocks a VM has written since that reader last asked. The attachment has only one
 * set of written blocks, so it is collected here and added to every reader's tracker. All of this is in memory, and lasts
 * as long as that set: also across a stop and a start of the VM (`closed-writes.ts`).
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { WritesSince } from "../attachment/writes-since.ts";

/** One set of blocks for each disk; undefined if some writes were missed. */
type Written = readonly BlockBitmap[] | undefined;

/** The writes since one moment. A tracker that has missed a write returns undefined for good. */
export type WriteTracker = {
  /** Returns the writes like `peek`, and starts anew. */
  take(): Written;
  /**
   * Returns a copy of the writes. Outside `Disks.hold`, direct writes are included only up to the last
   * `Attachment.harvest`.
   */
  peek(): Written;
  stop(): void;
};

const trackings = new WeakMap<WritesSince, WriteTracking>();

export class WriteTracking {
  /** The writes since each of the VM's last backups, by the backup's name, the oldest first. */
  readonly marks = new Map<string, WriteTracker>();
  readonly #since: WritesSince;
  readonly #tracked = new Map<WriteTracker, readonly BlockBitmap[]>();
  #blockCounts: () => readonly number[];

  private constructor(since: WritesSince, blockCounts: () => readonly number[]) {
    this.#since = since;
    this.#blockCounts = blockCounts;
  }

  /** Returns the one tracking of these writes. `blockCounts` returns the disks' present sizes. */
  static of(since: WritesSince, blockCounts: () => readonly number[]): WriteTracking {
    const tracking = trackings.get(since) ?? new WriteTracking(since, blockCounts);
    tracking.#blockCounts = blockCounts;
    trackings.set(since, tracking);
    return tracking;
  }

  /** Returns the tracking of these writes if they have had a reader. */
  static known(since: WritesSince | undefined): WriteTracking | undefined {
    return since && trackings.get(since);
  }

  /** Why earlier trackers have missed writes, or why there are none. */
  get lostBecause(): string {
    return this.#since.lostBecause;
  }

  /**
   * Tracks the writes from now on, until the tracker is stopped. It begins with the blocks of `earlier`. Outside
   * `Disks.hold`, it also gets the direct writes since the last harvest.
   */
  track(earlier: readonly BlockBitmap[] = []): WriteTracker {
    this.#collect();
    const tracker: WriteTracker = {
      take: () => {
        this.#collect();
        const blocks = this.#tracked.get(tracker);
        if (blocks !== undefined) this.#tracked.set(tracker, emptied(blocks));
        return blocks;
      },
      peek: () => {
        const blocks = this.#tracked.get(tracker)?.map((bitmap) => bitmap.clone());
        const uncollected = this.#since.untaken;
        return blocks && uncollected && addTo(blocks, uncollected);
      },
      stop: () => void this.#tracked.delete(tracker),
    };
    const blocks = emptied(this.#since.untaken!);
    for (const [vbd, more] of earlier.entries()) blocks[vbd]!.union(more);
    this.#tracked.set(tracker, blocks);
    return tracker;
  }

  #collect(): void {
    const written = this.#since.take(this.#blockCounts());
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
