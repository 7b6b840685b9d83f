/**
 * A store that records a checksum for each written block, and verifies each block that is read. Trims, partial-block
 * writes and failed writes make checksums unknown. `flush` and `close` do not save them: the caller must seal them.
 */

import { randomFillSync } from "node:crypto";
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
import { runsIn, withData } from "../blocks/replaced-blocks.ts";
import { readAround } from "../blocks/unreadable.ts";
import { StorageError } from "../errors.ts";
import { SUM_UNKNOWN, SUM_ZERO, sumsOf } from "./block-sum.ts";
import type { SumFile } from "./sum-file.ts";

export type SummedOptions = {
  /** The disk's name or path, for errors. */
  what: string;
  /**
   * A read adds damaged and unreadable blocks to `sums.damaged`. With "note", it does not also throw `STORAGE_DAMAGED`,
   * and an unreadable block has random bytes: it differs in every comparison, and is therefore sent again.
   */
  onDamage?: "fail" | "note";
  /** Reads store the checksums that are missing, as unproven. Used while a copy is being compared with its original. */
  fillsUnknown?: boolean;
};

/** A write in flight. Overlapping writes may land in any order, so their checksums are unknown. */
type Write = BlockRun & { isOverlapped: boolean };

export class SummedStore<Store extends BlockStore = BlockStore> implements BlockStore {
  readonly file: Store;
  readonly sums: SumFile;
  readonly #options: SummedOptions;
  readonly #writes = new Set<Write>();
  /** The blocks that reads have found damaged. */
  readonly #differing: BlockBitmap;
  /** Counts the writes that left blocks without checksums. If it changes during a read, that read stores none. */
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

  async keepsZeroes(): Promise<boolean> {
    return (await this.file.keepsZeroes?.()) ?? true;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await inWholeBlocks({ offset, target, sizeBytes: this.sizeBytes }, async (start, blocks) => {
      const fill = this.#filler();
      const bytesOf = (block: BlockIndex): Uint8Array =>
        blocks.subarray((block - start) * BLOCK_SIZE_BYTES).subarray(0, BLOCK_SIZE_BYTES);
      const damaged = new Set(await readAround(this.file, start * BLOCK_SIZE_BYTES, blocks, purpose));
      const found = sumsOf(blocks);
      for (const block of damaged) {
        found[block - start] = SUM_UNKNOWN;
        this.sums.damaged.add(block);
        randomFillSync(bytesOf(block));
      }
      fill({ start, count: found.length }, found);
      for (const block of this.sums.mismatches(start, found))
        if (!damaged.has(block) && (await this.#isDamaged(block, bytesOf(block)))) damaged.add(block);
      if (damaged.size > 0 && this.#options.onDamage !== "note")
        throw damageError(
          this.#options.what,
          [...damaged].sort((a, b) => a - b),
        );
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
      this.sums.set(start, sumsOf(blocks));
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

  /** Reports a hole as data if its checksums expect data, so that the caller reads it and finds the damage. */
  async extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    const fill = this.#filler();
    const extents = await this.file.extents(offset, length);
    for (const each of extents ?? [])
      if (each.zero) fill(blocksCovered(each.offset, each.length, this.sizeBytes));
    return extents && withLostData(extents, this.sums);
  }

  /** Grows the store. The new blocks have no checksums, unless the caller has already grown `sums`. */
  async grow(sizeBytes: number): Promise<void> {
    assert(this.file.grow !== undefined, "a store that never grows");
    await this.file.grow(sizeBytes);
    this.sums.grow(sizeBytes, { isZero: false });
  }

  close(): Promise<void> {
    return this.file.close();
  }

  /**
   * Call this once a comparison has made the copy equal to the original. If a block failed its checksum but needed no
   * replacement, the checksum was wrong, so this forgets it.
   */
  acceptCompared(): void {
    for (const run of this.#differing.runs())
      for (const left of runsIn(this.sums.damaged, run)) this.sums.forget(left);
    this.#differing.clear();
  }

  /** Returns a function that fills in missing checksums from a read's result. Call this before the read. */
  #filler(): (run: BlockRun, found?: Uint32Array) => void {
    const before = this.#unsummedWrites;
    return (run, found) => {
      if (!this.#options.fillsUnknown || this.#unsummedWrites !== before) return;
      this.sums.fillUnproven(run, found);
      for (const write of this.#writes) this.sums.forget(write);
    };
  }

  #leaveUnsummed(write: Write): void {
    this.#unsummedWrites++;
    this.sums.forget(write);
  }

  /** Confirms a checksum mismatch by reading the block again: the first read may have raced with a write. */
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

  /** Performs a write with `issue`. Then calls `note` to store the checksums of the fully written blocks. */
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

/** Widens a read to whole blocks, because checksums cover whole blocks, and fills `target` from them. */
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

/** Returns the extents, with holes marked as data wherever the checksums expect data. */
export function withLostData(extents: readonly Extent[], sums: SumFile): readonly Extent[] {
  const lost = new BlockBitmap(sums.blockCount);
  for (const { offset, length, zero } of extents)
    if (zero) for (const block of dataIn(sums, blocksTouched(offset, length))) lost.add(block);
  return lost.population === 0 ? extents : withData(extents, [lost]);
}

/** Yields the blocks of the run that should have data. A hole there means damage. */
export function* dataIn(sums: SumFile, run: BlockRun): Generator<BlockIndex> {
  for (const { start, count } of sums.storedIn(run))
    yield* sums.mismatches(start, new Uint32Array(count).fill(SUM_ZERO));
}

/** Makes the `STORAGE_DAMAGED` error. `blocks` must be in ascending order. */
export function damageError(what: string, blocks: readonly BlockIndex[]): StorageError {
  return new StorageError({
    code: "STORAGE_DAMAGED",
    what,
    offset: blocks[0]! * BLOCK_SIZE_BYTES,
    blocks: blocks.length,
  });
}
