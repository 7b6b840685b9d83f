/**
 * A copy-on-write snapshot of one disk. Each block is either still unchanged in the store, or its old contents were
 * copied to a temporary file, the aside file:
 *
 *              first write of the guest: copied
 *    in place ──────────────────────────────────▶ aside ──▶ dropped
 *        └─────────────────────────────────────────────────────▲
 *
 * A block becomes `aside` before the guest's write to it is issued. So a reader reads the store first, and then replaces
 * the blocks that are aside by now: whatever a write changed during the read is among these.
 */

import { closeSync, ftruncateSync, rmSync } from "node:fs";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { assert } from "../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../protocol/units.ts";
import { StorageError, storageErrorOf } from "../errors.ts";
import { openFile } from "../files/byte-file.ts";
import { allDone } from "../queues.ts";
import { BlockRangeLocks } from "./block-range-locks.ts";
import { type BlockStore, blocksTouched, type Completion, checkRange, type Extent } from "./block-store.ts";
import { FileBlockStore } from "./file-block-store.ts";
import { runsIn, withData } from "./replaced-blocks.ts";
import { knownZeroes, zeroParts } from "./zero-parts.ts";

/** Blocks are copied in pieces of this size: 1 MiB. In a longer run, holes are looked up first, and are not read. */
const PIECE_BLOCKS = 256;

/**
 * Where a snapshot saves old contents of blocks. `file` is overwritten; several snapshots may name the same one.
 * `mayAdd` is asked before the file takes more space.
 */
export type Aside = { file: string; mayAdd(bytes: number): boolean };

export class Cut {
  readonly #store: BlockStore;
  readonly #sizeBytes: number;
  readonly #aside: Aside;
  readonly #onEnd: () => void;
  /** Blocks that the snapshot still needs, and that the guest has not overwritten since it was taken. */
  readonly #inPlace: BlockBitmap;
  /** Blocks that the guest has overwritten since the snapshot was taken. Their old contents are in the aside file. */
  readonly #copied: BlockBitmap;
  /** The blocks of `#copied` that take space in the aside file. Blocks that were all zero take none. */
  readonly #taking: BlockBitmap;
  /** Blocks that are being read from the store, to be copied. Writes to them wait. */
  readonly #copying = new BlockRangeLocks();
  /** The aside file, created when the first block is saved. It is unlinked, so nothing is left if the daemon is killed. */
  #file: FileBlockStore | undefined;
  #broken: Error | undefined;
  #ending: Promise<void> | undefined;

  constructor(parts: { store: BlockStore; blocks: BlockBitmap; aside: Aside; onEnd: () => void }) {
    this.#store = parts.store;
    this.#sizeBytes = parts.store.sizeBytes;
    this.#aside = parts.aside;
    this.#onEnd = parts.onEnd;
    this.#inPlace = parts.blocks.clone();
    this.#copied = new BlockBitmap(parts.blocks.blockCount);
    this.#taking = new BlockBitmap(parts.blocks.blockCount);
  }

  /** Why the snapshot can no longer be read: the aside file is full or failed, or a block could not be copied. */
  get broken(): Error | undefined {
    return this.#broken;
  }

  /** How much disk space the aside file takes. */
  get savedBytes(): number {
    return this.#file === undefined ? 0 : this.#taking.population * BLOCK_SIZE_BYTES;
  }

  /**
   * Reads the range as it was when the snapshot was taken. All its blocks must be in the snapshot, and not dropped.
   * Throws the error in `broken`, if there is one.
   */
  read(offset: number, target: Uint8Array): Completion {
    this.#checkReadable();
    checkRange(offset, target.length, this.#sizeBytes);
    const run = blocksTouched(offset, target.length);
    assert(this.#has(run), "a read of blocks that the cut does not have");
    const end = run.start + run.count;
    const isInPlace = run.count > 0 && this.#inPlace.next(run.start, end) !== undefined;
    const read = isInPlace ? this.#store.read(offset, target, "bulk") : undefined;
    if (read === undefined) return this.#readAside(run, offset, target);
    return read.then(() => this.#readAside(run, offset, target));
  }

  /**
   * Returns which parts of the range may have had data when the snapshot was taken. The answer only holds for blocks
   * that are in the snapshot, and not dropped.
   */
  async extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    const extents = await this.#store.extents(offset, length);
    this.#checkReadable();
    return extents && withData(extents, [this.#copied]);
  }

  /** Removes blocks from the snapshot and frees their saved contents. Later guest writes to them need no copy. */
  drop({ start, count }: BlockRun): void {
    this.#inPlace.deleteRange(start, count);
    this.#copied.deleteRange(start, count);
    for (const run of runsIn(this.#taking, { start, count })) {
      const { offset, length } = byteRangeOf(run, this.#sizeBytes);
      this.#taking.deleteRange(run.start, run.count);
      void this.#free(offset, length);
    }
  }

  /** Ends the snapshot and frees the aside file. Idempotent. */
  end(): Promise<void> {
    this.#ending ??= this.#end();
    return this.#ending;
  }

  /**
   * Call this when a guest's write finds the disk full. Frees the space of the aside file, after which the snapshot
   * cannot be read any more. Returns false if there is no aside file to free.
   */
  async makeRoom(error: unknown): Promise<boolean> {
    if (this.#file === undefined) return false;
    this.#broken ??= storageErrorOf(error, "cut");
    await this.#closeFile();
    return true;
  }

  /**
   * Call this before a guest's write. Saves the old contents of its blocks in the aside file, if the snapshot needs
   * them. Completes within the call if the store reads at once. Never fails: after an error, the snapshot is `broken`
   * instead.
   */
  copyAside({ start, count }: BlockRun): Completion {
    const run = { start, count: Math.min(start + count, this.#inPlace.blockCount) - start };
    if (run.count > PIECE_BLOCKS && this.#firstInPlace(run) !== undefined) return this.#copyLater(run);
    for (let next = this.#firstInPlace(run); next !== undefined; next = this.#firstInPlace(run)) {
      const copied = this.#copyPiece(next);
      if (copied !== undefined) return this.#copyLater(run, copied);
    }
  }

  async #copyLater(run: BlockRun, begun?: Promise<void>): Promise<void> {
    await begun;
    try {
      if (run.count > PIECE_BLOCKS) {
        for await (const part of knownZeroes(this.#store, run)) if (part.isZero) this.#keepZeroes(part);
      }
    } catch (error) {
      this.#break(error);
    }
    for (let next = this.#firstInPlace(run); next !== undefined; next = this.#firstInPlace(run)) {
      await this.#copyPiece(next);
      // A long copy must not hold up the event loop.
      await setImmediate();
    }
  }

  /**
   * Returns the first blocks of the run that have to be copied, 1 MiB at most. None if the snapshot is broken or ended.
   */
  #firstInPlace({ start, count }: BlockRun): BlockRun | undefined {
    if (count <= 0 || this.#broken !== undefined || this.#ending !== undefined) return undefined;
    const run = this.#inPlace.nextRun(start, Math.min(count, PIECE_BLOCKS), start + count);
    return run && { start: run.start, count: Math.min(run.count, start + count - run.start) };
  }

  /** Copies the run from the store to the aside file. If a copy of some of its blocks is under way, only waits for that. */
  #copyPiece(run: BlockRun): Completion {
    const busy = this.#copying.released(run);
    if (busy !== undefined) return busy;
    const { offset, length } = byteRangeOf(run, this.#sizeBytes);
    const contents = Buffer.allocUnsafe(length);
    try {
      const read = this.#store.read(offset, contents);
      return read === undefined ? this.#keep(run, contents) : this.#keepLater(run, contents, read);
    } catch (error) {
      this.#break(error);
    }
  }

  async #keepLater(run: BlockRun, contents: Uint8Array, read: Promise<void>): Promise<void> {
    const release = this.#copying.acquire(run);
    try {
      await read;
      await this.#keep(run, contents);
    } catch (error) {
      this.#break(error);
    } finally {
      release();
    }
  }

  /**
   * Writes the old contents of blocks to the aside file. Skips blocks that were dropped while they were being read. The
   * blocks count as aside at once: a read of the file waits for these writes, and a failed one breaks the snapshot.
   */
  #keep(run: BlockRun, contents: Uint8Array): Completion {
    if (this.#broken !== undefined || this.#ending !== undefined) return;
    const writes: Promise<void>[] = [];
    for (const { start, count } of runsIn(this.#inPlace, run)) {
      const from = (start - run.start) * BLOCK_SIZE_BYTES;
      const bytes = contents.subarray(from, from + count * BLOCK_SIZE_BYTES);
      for (const part of zeroParts(bytes)) {
        // Zeroes need not be written: the aside file is sparse, and reads as zero there.
        if (part.isZero) continue;
        const written = this.#write(start + part.from / BLOCK_SIZE_BYTES, bytes.subarray(part.from, part.to));
        if (written !== undefined) writes.push(written);
      }
      this.#copied.addRange(start, count);
      this.#inPlace.deleteRange(start, count);
    }
    if (writes.length > 0) return allDone(writes);
  }

  #keepZeroes(run: BlockRun): void {
    for (const { start, count } of runsIn(this.#inPlace, run)) {
      this.#copied.addRange(start, count);
      this.#inPlace.deleteRange(start, count);
    }
  }

  #write(start: number, bytes: Uint8Array): Completion {
    const count = Math.ceil(bytes.length / BLOCK_SIZE_BYTES);
    if (!this.#aside.mayAdd(count * BLOCK_SIZE_BYTES))
      throw new StorageError({ code: "STORAGE_CUT_FULL", maxBytes: this.savedBytes });
    this.#file ??= openNameless(this.#aside.file, this.#sizeBytes);
    const written = this.#file.write(start * BLOCK_SIZE_BYTES, bytes);
    this.#taking.addRange(start, count);
    return written?.catch((error: unknown) => this.#break(error));
  }

  /** Overlays `target` with the saved contents of the blocks overwritten since the snapshot. */
  #readAside(run: BlockRun, offset: number, target: Uint8Array): Completion {
    this.#checkReadable();
    const reads: Promise<void>[] = [];
    for (const part of runsIn(this.#copied, run)) {
      const range = byteRangeOf(part, this.#sizeBytes);
      const from = Math.max(offset, range.offset);
      const to = Math.min(offset + target.length, range.offset + range.length);
      const bytes = target.subarray(from - offset, to - offset);
      if (this.#file === undefined) bytes.fill(0);
      const read = this.#file?.read(from, bytes);
      if (read !== undefined) reads.push(read);
    }
    if (reads.length > 0) return allDone(reads).then(() => this.#checkReadable());
  }

  async #free(offset: number, length: number): Promise<void> {
    try {
      await this.#file?.trim(offset, length);
    } catch (error) {
      this.#break(error);
    }
  }

  #has({ start, count }: BlockRun): boolean {
    const has = (block: number): boolean => this.#inPlace.has(block) || this.#copied.has(block);
    for (let block = start; block < start + count; block++) if (!has(block)) return false;
    return true;
  }

  #checkReadable(): void {
    if (this.#broken !== undefined) throw this.#broken;
    if (this.#ending !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation: "cut" });
  }

  #break(error: unknown): void {
    if (this.#ending !== undefined) return;
    this.#broken ??= storageErrorOf(error, "cut");
    void this.#closeFile();
  }

  async #end(): Promise<void> {
    this.#onEnd();
    await this.#copying.allReleased();
    await this.#closeFile();
  }

  /** Frees the space of the aside file. */
  async #closeFile(): Promise<void> {
    const file = this.#file;
    this.#file = undefined;
    // Ignore errors: the file is unlinked already, and its contents are no longer needed.
    await file?.close().catch(() => {});
  }
}

/** Creates a sparse file, and removes its name at once. Overwrites `path`. */
export function openNameless(path: string, sizeBytes: number): FileBlockStore {
  rmSync(path, { force: true });
  const fd = openFile(path, "wx+");
  try {
    ftruncateSync(fd, sizeBytes);
    return FileBlockStore.open(path);
  } catch (error) {
    throw storageErrorOf(error, "open the snapshot's temporary file");
  } finally {
    closeSync(fd);
    rmSync(path, { force: true });
  }
}
