/**
 * Lets a guest write to a disk that must not change. The writes go to an unlinked file, so nothing is left of them when
 * the store is closed or the process is killed.
 */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf, byteRangeOf } from "../../protocol/units.ts";
import { StorageError } from "../errors.ts";
import {
  type BlockStore,
  blocksCovered,
  blocksTouched,
  type Completion,
  checkRange,
  type Extent,
} from "./block-store.ts";
import { openNameless } from "./cut.ts";
import type { FileBlockStore } from "./file-block-store.ts";
import { runsIn, withData } from "./replaced-blocks.ts";

export class ScratchStore implements BlockStore {
  readonly sizeBytes: number;
  readonly #base: BlockStore;
  readonly #file: FileBlockStore;
  /** The blocks that the guest has written. They are read from the scratch file, and all others from the base store. */
  readonly #written: BlockBitmap;
  #isClosed = false;

  /**
   * `base` is only read, and is not closed with this store. `path`: where the scratch file is created and unlinked at
   * once.
   */
  constructor(base: BlockStore, path: string) {
    this.sizeBytes = base.sizeBytes;
    this.#base = base;
    this.#file = openNameless(path, base.sizeBytes);
    this.#written = new BlockBitmap(blockCountOf(base.sizeBytes));
  }

  async read(offset: number, target: Uint8Array): Promise<void> {
    this.#check("read", offset, target.length);
    const blocks = blocksTouched(offset, target.length);
    if (runsIn(this.#written, blocks)[0]?.count !== blocks.count) await this.#base.read(offset, target);
    for (const run of runsIn(this.#written, blocks)) {
      const range = byteRangeOf(run, this.sizeBytes);
      const from = Math.max(offset, range.offset);
      await this.#file.read(from, target.subarray(from - offset, range.offset + range.length - offset));
    }
  }

  write(offset: number, data: Uint8Array): Promise<void> {
    return this.#change(offset, data.length, () => this.#file.write(offset, data));
  }

  writeZeroes(offset: number, length: number): Promise<void> {
    return this.#change(offset, length, () => this.#file.writeZeroes(offset, length, { mayUnmap: true }));
  }

  trim(offset: number, length: number): Promise<void> {
    return this.writeZeroes(offset, length);
  }

  /** Does nothing: the writes need not survive a loss of power. */
  flush(): void {
    this.#check("flush", 0, 0);
  }

  async extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    this.#check("extents", offset, length);
    const extents = await this.#base.extents(offset, length);
    return extents && withData(extents, [this.#written]);
  }

  close(): Promise<void> {
    this.#isClosed = true;
    return this.#file.close();
  }

  #check(operation: string, offset: number, length: number): void {
    if (this.#isClosed) throw new StorageError({ code: "STORAGE_CLOSED", operation });
    checkRange(offset, length, this.sizeBytes);
  }

  async #change(offset: number, length: number, issue: () => void | Promise<void>): Promise<void> {
    this.#check("write", offset, length);
    if (length === 0) return;
    const { start, count } = blocksTouched(offset, length);
    const covered = blocksCovered(offset, length, this.sizeBytes);
    for (const block of new Set([start, start + count - 1]))
      if (block < covered.start || block >= covered.start + covered.count) await this.#fetch(block);
    await this.#marking({ start, count }, issue());
  }

  /** Copies a block from the base store to the scratch file, before the guest overwrites only a part of it. */
  async #fetch(block: number): Promise<void> {
    if (this.#written.has(block)) return;
    const offset = block * BLOCK_SIZE_BYTES;
    const contents = Buffer.allocUnsafe(Math.min(BLOCK_SIZE_BYTES, this.sizeBytes - offset));
    await this.#base.read(offset, contents);
    if (this.#written.has(block)) return;
    await this.#marking({ start: block, count: 1 }, this.#file.write(offset, contents));
  }

  /** Marks the blocks in the same turn as their write, or a `#fetch` in progress could overwrite them. */
  async #marking({ start, count }: BlockRun, written: Completion): Promise<void> {
    const before = written === undefined ? [] : runsIn(this.#written, { start, count });
    this.#written.addRange(start, count);
    try {
      await written;
    } catch (error) {
      // The scratch file may lack these blocks, and would show zeroes in place of their old contents.
      this.#written.deleteRange(start, count);
      for (const run of before) this.#written.addRange(run.start, run.count);
      throw error;
    }
  }
}
