/**
 * Keeps a guest that comes from direct I/O to our export from meeting old pages of the host's cache (page-cache.ts). It
 * would read them, and its write to a part of such a page would put the old rest back on the disk.
 *
 * QEMU completes its direct writes before it sends the export a request. So the first request drops the cache.
 */

import type { BlockStore, Completion, Writer } from "../../../storage/blocks/block-store.ts";

export class StaleCacheStore implements BlockStore {
  readonly #store: BlockStore;
  readonly #drop: () => Promise<void>;
  #isStale = false;
  #dropping: Promise<void> | undefined;

  /** `drop` drops the cache, and never rejects. */
  constructor(store: BlockStore, drop: () => Promise<void>) {
    this.#store = store;
    this.#drop = drop;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  /** Call this before the guest is moved to the export. Drops the cache now too, so that the guest waits for little. */
  async expectGuest(): Promise<void> {
    await this.#drop();
    this.#isStale = true;
  }

  /** Drops the cache, unless that was done since `expectGuest`. Call it when the guest uses the export. */
  refresh(): Completion {
    if (!this.#isStale) return;
    this.#dropping ??= this.#drop().then(() => {
      this.#isStale = false;
      this.#dropping = undefined;
    });
    return this.#dropping;
  }

  read(offset: number, target: Uint8Array): Completion {
    if (this.#isStale) return this.#afterDrop(() => this.#store.read(offset, target));
    return this.#store.read(offset, target);
  }

  write(offset: number, data: Uint8Array, writer?: Writer): Completion {
    if (this.#isStale) return this.#afterDrop(() => this.#store.write(offset, data, writer));
    return this.#store.write(offset, data, writer);
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }, writer?: Writer): Completion {
    if (this.#isStale) return this.#afterDrop(() => this.#store.writeZeroes(offset, length, options, writer));
    return this.#store.writeZeroes(offset, length, options, writer);
  }

  trim(offset: number, length: number, writer?: Writer): Completion {
    if (this.#isStale) return this.#afterDrop(() => this.#store.trim(offset, length, writer));
    return this.#store.trim(offset, length, writer);
  }

  flush(): Completion {
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  close(): Promise<void> {
    return this.#store.close();
  }

  async #afterDrop(request: () => Completion): Promise<void> {
    await this.refresh();
    await request();
  }
}
