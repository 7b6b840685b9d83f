/**
 * Lets a test stop the daemon just after a guest's write over a missing block was issued, and before it is
 * acknowledged. A crash at this moment must lose neither the data nor the record that it is newer than the source's
 * block.
 */

import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { blocksCovered, blocksTouched } from "../../../storage/blocks/block-store.ts";
import type { MissingBlockStore } from "../../../storage/logs/missing-block-store.ts";

export class SupersedingStore implements BlockStore {
  readonly #store: MissingBlockStore;
  readonly #superseding: () => Promise<void> | undefined;

  /**
   * `superseding` is called when a write over a missing block was issued. The write is acknowledged only after the
   * promise that `superseding` returns has resolved.
   */
  constructor(store: MissingBlockStore, superseding: () => Promise<void> | undefined) {
    this.#store = store;
    this.#superseding = superseding;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    return this.#store.read(offset, target, purpose);
  }

  isCached(offset: number, length: number): boolean {
    return this.#store.isCached(offset, length);
  }

  write(offset: number, data: Uint8Array): Completion {
    return this.#issue(offset, data.length, () => this.#store.write(offset, data));
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    return this.#issue(offset, length, () => this.#store.writeZeroes(offset, length, options));
  }

  trim(offset: number, length: number): Completion {
    return this.#issue(offset, length, () => this.#store.trim(offset, length));
  }

  flush(): Completion {
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  grow(sizeBytes: number): Completion {
    return this.#store.grow(sizeBytes);
  }

  close(): Promise<void> {
    return this.#store.close();
  }

  #issue(offset: number, length: number, issue: () => Completion): Completion {
    const supersedes = this.#coversMissing(offset, length);
    const landed = issue();
    const point = supersedes ? this.#superseding() : undefined;
    if (point === undefined) return landed;
    return Promise.all([landed, point]).then(() => undefined);
  }

  #coversMissing(offset: number, length: number): boolean {
    const { missing } = this.#store;
    if (missing.population === 0 || blocksTouched(offset, length).count === 0) return false;
    const { start, count } = blocksCovered(offset, length, this.sizeBytes);
    return count > 0 && missing.next(start, start + count) !== undefined;
  }
}
