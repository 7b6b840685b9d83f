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

export class WritesSince {
  /** Undefined until the first `take`, and while some writes may not be known. */
  #written: readonly BlockBitmap[] | undefined;
  readonly #follower: () => WritesSince | undefined;

  /** `follower` returns another collector that gets the same writes, and that `take` does not reset. */
  constructor(follower: () => WritesSince | undefined = () => undefined) {
    this.#follower = follower;
  }

  add(vbd: VbdIndex, start: number, count: number): void {
    this.#follower()?.add(vbd, start, count);
    const blocks = this.#written?.[vbd];
    if (blocks === undefined || count === 0) return;
    if (start + count > blocks.blockCount) this.lose();
    else blocks.addRange(start, count);
  }

  /** Adds blocks that the guest wrote directly to its disks, one set for each disk. */
  union(written: readonly BlockBitmap[]): void {
    this.#follower()?.union(written);
    for (const [vbd, blocks] of written.entries()) {
      const known = this.#written?.[vbd];
      if (known === undefined) return;
      if (blocks.blockCount > known.blockCount) this.lose();
      else known.union(blocks);
    }
  }

  /**
   * Enlarges a disk's set to `blockCount`. The new blocks in `used` count as written; all other new blocks are zero.
   */
  grow(vbd: VbdIndex, blockCount: number, used: BlockRun): void {
    this.#follower()?.lose();
    const blocks = this.#written?.[vbd];
    if (blocks === undefined) return;
    if (blockCount > blocks.blockCount) blocks.grow(blockCount, { isSet: false });
    this.add(vbd, used.start, used.count);
  }

  /** Marks the writes since the last `take` as unknown. Call this if writes were missed, or a raw disk is resized. */
  lose(): void {
    this.#follower()?.lose();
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
