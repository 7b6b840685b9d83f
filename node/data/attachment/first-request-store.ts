/** Makes a guest's first request to our export wait for work that has to be done at that very moment. */

import type { BlockStore, Completion, Writer } from "../../../storage/blocks/block-store.ts";

export class FirstRequestStore implements BlockStore {
  readonly #store: BlockStore;
  #work: (() => Promise<void>) | undefined;
  #working: Promise<void> | undefined;

  constructor(store: BlockStore) {
    this.#store = store;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  /** Lets the next request wait for `work`. If that rejects, the request fails, and the next one tries again. */
  expect(work: () => Promise<void>): void {
    this.#work = work;
  }

  /** Does the work now, unless a request has caused that already. */
  catchUp(): Completion {
    const work = this.#work;
    if (work === undefined) return;
    this.#working ??= work()
      .then(() => {
        if (this.#work === work) this.#work = undefined;
      })
      .finally(() => {
        this.#working = undefined;
      });
    return this.#working;
  }

  read(offset: number, target: Uint8Array): Completion {
    if (this.#work) return this.#afterWork(() => this.#store.read(offset, target));
    return this.#store.read(offset, target);
  }

  write(offset: number, data: Uint8Array, writer?: Writer): Completion {
    if (this.#work) return this.#afterWork(() => this.#store.write(offset, data, writer));
    return this.#store.write(offset, data, writer);
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }, writer?: Writer): Completion {
    if (this.#work) return this.#afterWork(() => this.#store.writeZeroes(offset, length, options, writer));
    return this.#store.writeZeroes(offset, length, options, writer);
  }

  trim(offset: number, length: number, writer?: Writer): Completion {
    if (this.#work) return this.#afterWork(() => this.#store.trim(offset, length, writer));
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

  async #afterWork(request: () => Completion): Promise<void> {
    await this.catchUp();
    await request();
  }
}
