/** Reads around the blocks that a drive cannot read. Such a block is damaged, and must not stop the work on the others. */

import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../protocol/units.ts";
import { isUnreadable } from "../errors.ts";
import type { BlockStore } from "./block-store.ts";
import { ReadOnlyStore } from "./read-only-store.ts";

/**
 * Fills `target` from `offset`, which must be the start of a block. Returns the blocks that cannot be read, in ascending
 * order, and puts zeroes in their place. Throws all other errors.
 */
export async function readAround(
  store: Pick<BlockStore, "read">,
  offset: number,
  target: Uint8Array,
  purpose?: "bulk",
): Promise<BlockIndex[]> {
  try {
    await store.read(offset, target, purpose);
    return [];
  } catch (error) {
    if (!isUnreadable(error)) throw error;
  }
  const unreadable: BlockIndex[] = [];
  for (let at = 0; at < target.length; at += BLOCK_SIZE_BYTES) {
    const block = target.subarray(at, at + BLOCK_SIZE_BYTES);
    try {
      await store.read(offset + at, block, purpose);
    } catch (error) {
      if (!isUnreadable(error)) throw error;
      block.fill(0);
      unreadable.push((offset + at) / BLOCK_SIZE_BYTES);
    }
  }
  return unreadable;
}

/** Reads whole blocks of a store with `readAround`, and reports each unreadable one. Closing it closes that store. */
export class SalvagingStore extends ReadOnlyStore {
  readonly #store: BlockStore;
  readonly #onUnreadable: (block: BlockIndex) => void;

  constructor(store: BlockStore, onUnreadable: (block: BlockIndex) => void) {
    super(store.sizeBytes);
    this.#store = store;
    this.#onUnreadable = onUnreadable;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    for (const block of await readAround(this.#store, offset, target, purpose)) this.#onUnreadable(block);
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  close(): Promise<void> {
    return this.#store.close();
  }
}
