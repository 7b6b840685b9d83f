/**
 * A store with copy-on-write snapshots (`Cut`): they show its contents at one moment, while a guest keeps writing.
 *
 *    guest's write ──▶ does the snapshot need the block?  ──yes──▶ copy it to the aside file ──▶ the store below
 *                                                         ──no───────────────────────────────▶ the store below
 *
 * Each snapshot has its own aside file, which holds the old contents of overwritten blocks. A guest's write never fails
 * because of a snapshot: if the aside file cannot take a block, the snapshot breaks and the write continues. Without a
 * snapshot, all operations go straight to the store below.
 */

import type { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { isDiskFull } from "../errors.ts";
import { type BlockStore, blocksTouched, type Completion, checkRange, type Writer } from "./block-store.ts";
import { type Aside, Cut } from "./cut.ts";
import { WriteOrder } from "./write-order.ts";

export class CutStore implements BlockStore {
  readonly #store: BlockStore;
  readonly #cuts = new Set<Cut>();
  /** Guest writes that wait for a snapshot to save their old blocks, for the store, or for space on a full disk. */
  readonly #waiting = new WriteOrder();

  /** Takes ownership of `store`: closing this object closes `store` too. */
  constructor(store: BlockStore) {
    this.#store = store;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  /**
   * Takes a snapshot of `blocks`. No write may be in flight. No block may be missing in post-copy either, because
   * saving its old contents would have to wait for the migration's source.
   */
  cut(blocks: BlockBitmap, aside: Aside): Cut {
    const cut: Cut = new Cut({ store: this.#store, blocks, aside, onEnd: () => this.#cuts.delete(cut) });
    this.#cuts.add(cut);
    return cut;
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    return this.#store.read(offset, target, purpose);
  }

  isCached(offset: number, length: number): boolean {
    return this.#store.isCached?.(offset, length) ?? true;
  }

  write(offset: number, data: Uint8Array, writer?: Writer): Completion {
    if (this.#isDirect) return this.#store.write(offset, data, writer);
    return this.#perform(offset, data.length, () => this.#store.write(offset, data, writer));
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }, writer?: Writer): Completion {
    if (this.#isDirect) return this.#store.writeZeroes(offset, length, options, writer);
    const issue = (): Completion => this.#store.writeZeroes(offset, length, options, writer);
    return this.#perform(offset, length, issue);
  }

  trim(offset: number, length: number, writer?: Writer): Completion {
    if (this.#isDirect) return this.#store.trim(offset, length, writer);
    return this.#perform(offset, length, () => this.#store.trim(offset, length, writer));
  }

  flush(): Completion {
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  /** Grows the store below. An existing snapshot keeps the size that the store had when the snapshot was taken. */
  grow(sizeBytes: number): Completion {
    return this.#store.grow?.(sizeBytes);
  }

  async close(): Promise<void> {
    await Promise.all([...this.#cuts].map((cut) => cut.end()));
    await this.#waiting.all();
    await this.#store.close();
  }

  get #isDirect(): boolean {
    return this.#cuts.size === 0 && this.#waiting.isIdle;
  }

  #perform(offset: number, length: number, issue: () => Completion): Completion {
    checkRange(offset, length, this.sizeBytes);
    const run = blocksTouched(offset, length);
    let copying: Promise<void>[] | undefined;
    for (const cut of this.#cuts) {
      const copied = cut.copyAside(run);
      if (copied !== undefined) (copying ??= []).push(copied);
    }
    // A write that needs no copy must not overtake one to the same bytes that waits.
    if (copying !== undefined || this.#waiting.after(offset, length) !== undefined)
      return this.#waiting.run(offset, length, () =>
        Promise.all(copying ?? []).then(() => this.#issue(issue)),
      );
    const landed = this.#issue(issue);
    return landed && this.#cuts.size > 0 ? this.#waiting.run(offset, length, () => landed) : landed;
  }

  /**
   * Performs a write with `issue`. While the disk is full, frees a snapshot's aside file, the largest first, and tries
   * again.
   */
  #issue(issue: () => Completion): Completion {
    const tryAgain = async (error: unknown): Promise<void> => {
      if (!isDiskFull(error)) throw error;
      const [largest] = [...this.#cuts].sort((a, b) => b.savedBytes - a.savedBytes);
      if (largest === undefined || !(await largest.makeRoom(error))) throw error;
      await this.#issue(issue);
    };
    try {
      return issue()?.catch(tryAgain);
    } catch (error) {
      return tryAgain(error);
    }
  }
}
