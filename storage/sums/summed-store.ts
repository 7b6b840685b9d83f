/**
 * A store that takes a sum of each block that is written, and checks each block that is read. A trim, a write to a part
 * of a block, and a failed write make sums unknown. `flush` and `close` leave the sums alone: their owner seals them.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, byteRangeOf } from "../../protocol/units.ts";
import {
  type BlockStore,
  blocksCovered,
  blocksTouched,
  type Completion,
  checkRange,
  type Extent,
} from "../blocks/block-store.ts";
import { laneSumsOf } from "../blocks/lane-buffers.ts";
import { runsIn, withData } from "../blocks/replaced-blocks.ts";
import { StorageError } from "../errors.ts";
import { SUM_ZERO, sumsOf } from "./block-sum.ts";
import type { SumFile } from "./sum-file.ts";

export type SummedOptions = {
  /** The disk's name or path, for errors. */
  what: string;
  /** A read always adds damaged blocks to `sums.damaged`. Then it throws `STORAGE_DAMAGED`, unless this is "note". */
  onDamage?: "fail" | "note";
  /** Blocks without a sum get one when they are read. For a copy that is read only to compare it with the original. */
  fillsUnknown?: boolean;
};

/** A write in flight. If another one overlaps it, their order is unknown, and so are their sums. */
type Write = BlockRun & { isOverlapped: boolean };

export class SummedStore<Store extends BlockStore = BlockStore> implements BlockStore {
  readonly file: Store;
  readonly sums: SumFile;
  readonly #options: SummedOptions;
  readonly #writes = new Set<Write>();
  /** The blocks that reads have found damaged. */
  readonly #differing: BlockBitmap;
  /** Counts the writes that have left blocks without sums. A read that overlaps one in time fills none. */
  #unsummedWrites = 0;

  constructor(file: Store, sums: SumFile, options: SummedOptions) {
    assert(sums.sizeBytes === file.sizeBytes, "sums of a disk of this size");
    this.file = file;
    this.sums = sums;
    this.#options = options;
    this.#differing = new BlockBitmap(sums.blockCount);
  }

  get sizeBytes(): number {
    return this.file.sizeBytes;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await inWholeBlocks({ offset, target, sizeBytes: this.sizeBytes }, async (start, blocks) => {
      const fill = this.#filler();
      await this.file.read(start * BLOCK_SIZE_BYTES, blocks, purpose);
      const found = sumsOf(blocks);
      fill({ start, count: found.length }, found);
      const damaged: BlockIndex[] = [];
      for (const block of this.sums.mismatches(start, found)) {
        const at = (block - start) * BLOCK_SIZE_BYTES;
        if (await this.#isDamaged(block, blocks.subarray(at, at + BLOCK_SIZE_BYTES))) damaged.push(block);
      }
      if (damaged.length > 0 && this.#options.onDamage !== "note")
        throw damageError(this.#options.what, damaged);
    });
  }

  isCached(offset: number, length: number): boolean {
    return this.file.isCached?.(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    const issue = (): Completion => this.file.write(offset, data);
    return this.#change(offset, data.length, issue, ({ start, count }) => {
      const at = start * BLOCK_SIZE_BYTES - offset;
      const blocks = data.subarray(at, at + count * BLOCK_SIZE_BYTES);
      this.sums.set(start, laneSumsOf(blocks) ?? sumsOf(blocks));
    });
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    const issue = (): Completion => this.file.writeZeroes(offset, length, options);
    return this.#change(offset, length, issue, (run) => this.sums.setZero(run));
  }

  trim(offset: number, length: number): Completion {
    return this.#change(offset, length, () => this.file.trim(offset, length));
  }

  flush(): Completion {
    return this.file.flush();
  }

  /** A hole where the sums expect data counts as data, so that the caller reads it and finds the damage. */
  async extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    const fill = this.#filler();
    const extents = await this.file.extents(offset, length);
    for (const each of extents ?? [])
      if (each.zero) fill(blocksCovered(each.offset, each.length, this.sizeBytes));
    return extents && withLostData(extents, this.sums);
  }

  /** The new blocks are unknown, unless the caller has grown the sums before. */
  async grow(sizeBytes: number): Promise<void> {
    assert(this.file.grow !== undefined, "a store that never grows");
    await this.file.grow(sizeBytes);
    this.sums.grow(sizeBytes, { isZero: false });
  }

  close(): Promise<void> {
    return this.file.close();
  }

  /**
   * Call this when a comparison has ended, and the copy equals the original. A block that differed from its sum and was
   * not replaced had the wrong sum.
   */
  acceptCompared(): void {
    for (const run of this.#differing.runs())
      for (const left of runsIn(this.sums.damaged, run)) this.sums.forget(left);
    this.#differing.clear();
  }

  /** Call this before a read. Returns the function that stores what the read has found. */
  #filler(): (run: BlockRun, found?: Uint32Array) => void {
    const before = this.#unsummedWrites;
    return (run, found) => {
      if (!this.#options.fillsUnknown || this.#unsummedWrites !== before) return;
      this.sums.fillUnknown(run, found);
      for (const write of this.#writes) this.sums.forget(write);
    };
  }

  #leaveUnsummed(write: Write): void {
    this.#unsummedWrites++;
    this.sums.forget(write);
  }

  /** Reads a block again, because a write may have overtaken the first read. */
  async #isDamaged(block: BlockIndex, target: Uint8Array): Promise<boolean> {
    for (;;) {
      const [before] = this.sums.get({ start: block, count: 1 });
      await this.file.read(block * BLOCK_SIZE_BYTES, target);
      if (this.sums.mismatches(block, sumsOf(target)).length === 0) return false;
      if (this.sums.get({ start: block, count: 1 })[0] === before) break;
    }
    this.sums.damaged.add(block);
    this.#differing.grow(this.sums.blockCount, { isSet: false });
    this.#differing.add(block);
    return true;
  }

  /** `note` stores the sums of the blocks that were written completely. */
  #change(
    offset: number,
    length: number,
    issue: () => Completion,
    note?: (run: BlockRun) => void,
  ): Completion {
    checkRange(offset, length, this.sizeBytes);
    const { start, count } = blocksTouched(offset, length);
    const write: Write = { start, count, isOverlapped: false };
    for (const other of this.#writes)
      if (other.start < start + count && start < other.start + other.count)
        other.isOverlapped = write.isOverlapped = true;
    const landed = (): void => {
      this.#writes.delete(write);
      const covered = blocksCovered(offset, length, this.sizeBytes);
      if (note === undefined || write.isOverlapped || covered.count < count) this.#leaveUnsummed(write);
      if (!write.isOverlapped && covered.count > 0) note?.(covered);
    };
    const failed = (error: unknown): never => {
      this.#writes.delete(write);
      this.#leaveUnsummed(write);
      throw error;
    };
    let done: Completion;
    try {
      done = issue();
    } catch (error) {
      return failed(error);
    }
    if (done === undefined) return landed();
    this.sums.forget(write);
    this.#writes.add(write);
    return done.then(landed, failed);
  }
}

/** Fills `target` by a `read` of whole blocks, because only those have sums. */
export async function inWholeBlocks(
  { offset, target, sizeBytes }: { offset: number; target: Uint8Array; sizeBytes: number },
  read: (start: BlockIndex, blocks: Uint8Array) => Promise<void>,
): Promise<void> {
  checkRange(offset, target.length, sizeBytes);
  const run = blocksTouched(offset, target.length);
  const whole = byteRangeOf(run, sizeBytes);
  if (whole.length === target.length) return read(run.start, target);
  const blocks = Buffer.allocUnsafe(whole.length);
  await read(run.start, blocks);
  target.set(blocks.subarray(offset - whole.offset, offset - whole.offset + target.length));
}

/** Returns the extents, with data in place of each hole that should have data by its sum. */
export function withLostData(extents: readonly Extent[], sums: SumFile): readonly Extent[] {
  const lost = new BlockBitmap(sums.blockCount);
  for (const { offset, length, zero } of extents)
    if (zero) for (const block of dataIn(sums, blocksTouched(offset, length))) lost.add(block);
  return lost.population === 0 ? extents : withData(extents, [lost]);
}

/** Yields the blocks of the run that are damaged if they read as zero. */
export function* dataIn(sums: SumFile, run: BlockRun): Generator<BlockIndex> {
  for (const { start, count } of sums.storedIn(run))
    yield* sums.mismatches(start, new Uint32Array(count).fill(SUM_ZERO));
}

/** `blocks` are in ascending order. */
export function damageError(what: string, blocks: readonly BlockIndex[]): StorageError {
  return new StorageError({
    code: "STORAGE_DAMAGED",
    what,
    offset: blocks[0]! * BLOCK_SIZE_BYTES,
    blocks: blocks.length,
  });
}
