/**
 * Collects which blocks of a VM's disks were written since the last recovery point, whether the guest used its disks
 * directly or through our exports. It is in memory only.
 *
 * The guest's writes call this, so it never throws. A block beyond a disk's known size makes all writes count as
 * unknown.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { DomainDescription, VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";

/** Whether the sets have the sizes of the VM's disks. */
export function fits(sets: readonly BlockBitmap[], { vbds }: Pick<DomainDescription, "vbds">): boolean {
  return (
    `${sets.map(({ blockCount }) => blockCount)}` ===
    `${vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes))}`
  );
}

export const RESIZED = "a disk was resized";
export const NOT_FOLLOWED = "the VM has moved, or the daemon was killed";

export class WritesSince {
  /** Why writes were last missed, or why those from before this collector are not known. A text for users. */
  lostBecause: string;
  /** Undefined until the first `take`, and while some writes may not be known. */
  #written: readonly BlockBitmap[] | undefined;

  constructor(lostBecause = NOT_FOLLOWED) {
    this.lostBecause = lostBecause;
  }

  add(vbd: VbdIndex, start: number, count: number): void {
    const blocks = this.#written?.[vbd];
    if (blocks === undefined || count === 0) return;
    if (start + count > blocks.blockCount) this.lose(RESIZED);
    else blocks.addRange(start, count);
  }

  /** Adds blocks that the guest wrote directly to its disks, one set for each disk. */
  union(written: readonly BlockBitmap[]): void {
    for (const [vbd, blocks] of written.entries()) {
      const known = this.#written?.[vbd];
      if (known === undefined) return;
      if (blocks.blockCount > known.blockCount) this.lose(RESIZED);
      else known.union(blocks);
    }
  }

  /**
   * Enlarges a disk's set to `blockCount`. The new blocks in `used` count as written; all other new blocks are zero.
   */
  grow(vbd: VbdIndex, blockCount: number, used: BlockRun): void {
    const blocks = this.#written?.[vbd];
    if (blocks === undefined) return;
    if (blockCount > blocks.blockCount) blocks.grow(blockCount, { isSet: false });
    this.add(vbd, used.start, used.count);
  }

  /** Marks the writes since the last `take` as unknown. Call this if writes were missed, or a raw disk is resized. */
  lose(reason: string): void {
    this.lostBecause = reason;
    this.#written = undefined;
  }

  /** What `take` would return now. Callers must not change it. */
  get untaken(): readonly BlockBitmap[] | undefined {
    return this.#written;
  }

  /** Returns the blocks written since the last call, per disk; undefined if that is not known. Resets the sets. */
  take(blockCounts: readonly number[]): readonly BlockBitmap[] | undefined {
    const written = this.#written;
    this.#written = blockCounts.map((count) => new BlockBitmap(count));
    return written;
  }
}
