/** The stores through which `CheckedReads` lets a reader see a live disk. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import {
  type BlockStore,
  blocksCovered,
  blocksTouched,
  type Completion,
  type Extent,
  pushExtent,
} from "../../../storage/blocks/block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { SUM_UNKNOWN, SUM_ZERO, sumsOf } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { splitRuns } from "../transfer/block-runs.ts";
import type { Damage } from "./doubts.ts";

export type Disk = {
  /** Resolves when `sums` is set. A reader of written blocks never calls this. */
  open(): Completion;
  readonly sums: SumFile | undefined;
  written(): BlockBitmap | undefined;
  /** Returns the sound contents of some of the blocks. */
  treat(damage: readonly Damage[]): Promise<ReadonlyMap<BlockIndex, Uint8Array>>;
};

/** Shows a block as data if its sum says so: damage may have left a hole or zeroes there. It compares no sums. */
export class SearchedStore extends ReadOnlyStore {
  readonly #store: BlockStore;
  protected readonly disk: Disk;

  constructor(store: BlockStore, disk: Disk) {
    super(store.sizeBytes);
    this.#store = store;
    this.disk = disk;
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    return this.#store.read(offset, target, purpose);
  }

  async extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    const found = await this.#store.extents(offset, length);
    if (found === undefined || unwrittenIn(this.disk, blocksTouched(offset, length)).length === 0)
      return found;
    await this.disk.open();
    const extents: Extent[] = [];
    for (const extent of found) {
      const end = extent.offset + extent.length;
      let at = extent.offset;
      const zeroes = blocksCovered(at, extent.zero ? extent.length : 0, this.sizeBytes);
      for (const block of dataIn(this.disk, zeroes)) {
        const lost = byteRangeOf({ start: block, count: 1 }, this.sizeBytes);
        pushExtent(extents, { ...extent, offset: at, length: lost.offset - at });
        pushExtent(extents, { ...lost, hole: false, zero: false });
        at = lost.offset + lost.length;
      }
      pushExtent(extents, { ...extent, offset: at, length: end - at });
    }
    return extents;
  }

  /** A search for zeroes reads only cached blocks, and takes the others for data. Call `extents` first. */
  isCached(offset: number, length: number): boolean {
    if (!dataIn(this.disk, blocksTouched(offset, length)).next().done) return false;
    return this.#store.isCached?.(offset, length) ?? true;
  }

  async close(): Promise<void> {}
}

/** Also compares each block that it reads with its sum. */
export class CheckedStore extends SearchedStore {
  override read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    const run = blocksTouched(offset, target.length);
    const parts = this.disk.sums === undefined ? unwrittenIn(this.disk, run) : summedIn(this.disk, run);
    if (parts.length === 0) return super.read(offset, target, purpose);
    return this.#readChecked(offset, target, purpose);
  }

  async #readChecked(offset: number, target: Uint8Array, purpose: "bulk" | undefined): Promise<void> {
    const run = blocksTouched(offset, target.length);
    const whole = byteRangeOf(run, this.sizeBytes);
    // A backup program may ask for a part of a block.
    const bytes = whole.length === target.length ? target : Buffer.allocUnsafe(whole.length);
    await super.read(whole.offset, bytes, purpose);
    await this.disk.open();
    const damage = damageIn(this.disk, run, bytes);
    for (const [block, contents] of damage.length === 0 ? [] : await this.disk.treat(damage)) {
      const at = (block - run.start) * BLOCK_SIZE_BYTES;
      bytes.set(contents.subarray(0, bytes.length - at), at);
    }
    if (bytes !== target) target.set(bytes.subarray(offset - whole.offset).subarray(0, target.length));
  }
}

/** Call this after the read: only then does the set of written blocks have each write that the read has seen. */
function damageIn(disk: Disk, run: BlockRun, bytes: Uint8Array): Damage[] {
  const damage: Damage[] = [];
  for (const part of summedIn(disk, run)) {
    const at = (part.start - run.start) * BLOCK_SIZE_BYTES;
    const found = sumsOf(bytes.subarray(at, at + part.count * BLOCK_SIZE_BYTES));
    const stored = disk.sums!.get(part);
    for (let index = 0; index < part.count; index++) {
      const [sum, liveSum] = [stored[index]!, found[index]!];
      if (sum !== liveSum && sum !== SUM_UNKNOWN) damage.push({ block: part.start + index, sum, liveSum });
    }
  }
  return damage;
}

/** Yields the unwritten blocks that must not be zero. */
function* dataIn(disk: Disk, run: BlockRun): Generator<BlockIndex> {
  for (const part of summedIn(disk, run))
    for (const stored of disk.sums!.storedIn(part))
      for (const [index, sum] of disk.sums!.get(stored).entries())
        if (sum > SUM_ZERO) yield stored.start + index;
}

function summedIn(disk: Disk, run: BlockRun): BlockRun[] {
  const { sums } = disk;
  return sums === undefined ? [] : splitRuns(unwrittenIn(disk, within(run, sums)), sums.unknown).outside;
}

function unwrittenIn(disk: Disk, run: BlockRun): BlockRun[] {
  const written = disk.written();
  return written === undefined ? [] : splitRuns([within(run, written)], written).outside;
}

/** The disk may have grown since the set was made. */
function within({ start, count }: BlockRun, { blockCount }: { blockCount: number }): BlockRun {
  return { start, count: Math.min(count, blockCount - start) };
}
