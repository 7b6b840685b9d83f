/**
 * A store in front of a replica's disk. Before a block is first overwritten, its old contents are durably in the undo
 * log.
 *
 *    write ──▶ undo log saves the old contents ──▶ the copy ──▶ answered
 *              (only for the first write to a block)
 */

import { assert } from "../../protocol/errors.ts";
import { type BlockRun, blockCountOf } from "../../protocol/units.ts";
import { type BlockStore, blocksTouched, type Completion, checkRange } from "../blocks/block-store.ts";
import { StorageError } from "../errors.ts";

export interface OldContents {
  /** Whether the old contents of all these blocks are on disk. */
  has(run: BlockRun): boolean;
  /** Puts the old contents of these blocks on disk, unless they are there. */
  save(store: BlockStore, runs: readonly BlockRun[]): Promise<void>;
  grow(blockCount: number): void;
}

export class UndoStore implements BlockStore {
  readonly #store: BlockStore;
  readonly #old: OldContents;
  readonly #release: (() => Promise<void>) | undefined;
  readonly #writes = new Set<Promise<void>>();
  #closing: Promise<void> | undefined;

  /** `release` is called when the store is closed. */
  constructor(store: BlockStore, old: OldContents, release?: () => Promise<void>) {
    this.#release = release;
    this.#store = store;
    this.#old = old;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  /** Whether a write has not been answered yet. */
  get isWriting(): boolean {
    return this.#writes.size > 0;
  }

  /**
   * Saves the old contents of blocks that will be overwritten. Call this before several writes: it syncs the undo log
   * once for all, and each write by itself would sync it again.
   */
  save(runs: readonly BlockRun[]): Promise<void> {
    this.#checkOpen("save");
    return this.#old.save(this.#store, runs);
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    return this.#store.read(offset, target, purpose);
  }

  isCached(offset: number, length: number): boolean {
    return this.#store.isCached?.(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array): Completion {
    return this.#perform("write", offset, data.length, () => this.#store.write(offset, data));
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    const issue = (): Completion => this.#store.writeZeroes(offset, length, options);
    return this.#perform("writeZeroes", offset, length, issue);
  }

  trim(offset: number, length: number): Completion {
    return this.#perform("trim", offset, length, () => this.#store.trim(offset, length));
  }

  flush(): Completion {
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  async grow(sizeBytes: number): Promise<void> {
    assert(this.#store.grow !== undefined, "a store that never grows");
    await this.#store.grow(sizeBytes);
    this.#old.grow(blockCountOf(sizeBytes));
  }

  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    await Promise.allSettled(this.#writes);
    await this.#store.close().finally(this.#release);
  }

  #perform(operation: string, offset: number, length: number, issue: () => Completion): Completion {
    this.#checkOpen(operation);
    checkRange(offset, length, this.sizeBytes);
    const run = blocksTouched(offset, length);
    const landed = this.#old.has(run) ? issue() : this.#old.save(this.#store, [run]).then(issue);
    if (landed === undefined) return;
    const write = landed.finally(() => this.#writes.delete(write));
    this.#writes.add(write);
    return write;
  }

  #checkOpen(operation: string): void {
    if (this.#closing !== undefined) throw new StorageError({ code: "STORAGE_CLOSED", operation });
  }
}
