/**
 * A snapshot (a "cut" in identifiers) of all disks of a running VM at one moment. The guest goes on writing; what it
 * overwrites is first copied to a file for each disk.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import type { BlockRun } from "../../../protocol/units.ts";
import type { Completion } from "../../../storage/blocks/block-store.ts";
import type { Aside, Cut } from "../../../storage/blocks/cut.ts";
import type { CutStore } from "../../../storage/blocks/cut-store.ts";
import type { WritesSince } from "./writes-since.ts";

/** The part of an attachment that takes snapshots of all its disks at one moment, such as those for recovery points. */
export type PointAccess = {
  /**
   * Moves all I/O of the guest to our exports, until each `begin` has had its `end`. Call it before `cut`.
   */
  begin(): Promise<void>;
  end(): Promise<void>;
  /**
   * Collects the guest's writes; undefined if the disks were opened without it. Before `begin`, it lacks the blocks that
   * the guest has written directly to its disks since the last `harvest`.
   */
  readonly since: WritesSince | undefined;
  /** Counts these blocks as written, durably. Call `begin` first. */
  addWritten(blocks: readonly BlockBitmap[]): Promise<void>;
  /** See `TrackedBlockStore.writeIfUnwritten`. Call `begin` first. */
  writeIfUnwritten(vbd: VbdIndex, offset: number, data: Uint8Array): Promise<void>;
  /**
   * Waits until no write is in flight, holds new writes back, and takes the snapshot. `blocks` is called at that
   * moment, and returns the blocks that will be read, per disk. Calls must not overlap, but their snapshots may.
   */
  cut(blocks: () => readonly BlockBitmap[], asideOf: (vbd: VbdIndex) => Aside): Promise<DomainCut>;
};

/**
 * Returns the `PointAccess` of an attachment whose guest normally uses its disks directly. `need` counts the readers
 * that keep the guest on our exports, and `open` moves it there. `relax` starts to move it back, unless another caller
 * needs the exports; `idle` waits for that. If moving back fails, the error is only logged: the guest is just as safe
 * on our exports.
 */
export function pointsInWindow({
  need,
  open,
  relax,
  idle,
  window,
  refuseBypass,
  since,
}: {
  need(change: 1 | -1): void;
  open(): Promise<void>;
  relax(): void;
  idle(): Promise<void>;
  window(): { points: PointAccess };
  /** Rejects if a disk has left our exports, so that a snapshot may lack writes. */
  refuseBypass(): Promise<void>;
  since: WritesSince | undefined;
}): PointAccess {
  const end = (): Promise<void> => {
    need(-1);
    relax();
    return idle();
  };
  return {
    begin: async () => {
      need(1);
      try {
        await open();
        window();
      } catch (error) {
        await end();
        throw error;
      }
    },
    end,
    since,
    addWritten: (blocks) => window().points.addWritten(blocks),
    writeIfUnwritten: (...write) => window().points.writeIfUnwritten(...write),
    cut: async (...taken) => {
      const cut = await window().points.cut(...taken);
      try {
        await refuseBypass();
      } catch (error) {
        await cut.end();
        throw error;
      }
      return cut;
    },
  };
}

export class DomainCut {
  readonly #cuts: readonly Cut[];

  private constructor(cuts: readonly Cut[]) {
    this.#cuts = cuts;
  }

  /** Synchronous, because all disks must be snapshotted at the same moment. */
  static of(
    stores: readonly Pick<CutStore, "cut">[],
    blocks: readonly BlockBitmap[],
    asideOf: (vbd: VbdIndex) => Aside,
  ): DomainCut {
    const cuts: Cut[] = [];
    try {
      for (const [vbd, store] of stores.entries()) cuts.push(store.cut(blocks[vbd]!, asideOf(vbd)));
    } catch (error) {
      for (const cut of cuts) cut.end().catch(() => undefined);
      throw error;
    }
    return new DomainCut(cuts);
  }

  /** Reads a part of the blocks that were named when the snapshot was taken. Rejects if the snapshot is broken. */
  read(vbd: VbdIndex, offset: number, target: Uint8Array): Completion {
    return this.#cuts[vbd]!.read(offset, target);
  }

  /**
   * Returns which parts of the range may have held data when the snapshot was taken. Holds only for blocks in the
   * snapshot.
   */
  extents(vbd: VbdIndex, offset: number, length: number): ReturnType<Cut["extents"]> {
    return this.#cuts[vbd]!.extents(offset, length);
  }

  /** Removes blocks from the snapshot, so that the guest can overwrite them without a copy being made. */
  drop(vbd: VbdIndex, run: BlockRun): void {
    this.#cuts[vbd]!.drop(run);
  }

  /** Why the snapshot cannot be read any more, for example because the file system is full; undefined if it can. */
  get broken(): Error | undefined {
    return this.#cuts.find(({ broken }) => broken !== undefined)?.broken;
  }

  async end(): Promise<void> {
    await Promise.all(this.#cuts.map((cut) => cut.end()));
  }
}
