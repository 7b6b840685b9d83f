/**
 * Holds pages of a migrating VM's memory as they were last sent, in numbered slots. Both hosts have one, and the source
 * says which page goes into which slot (PROTOCOL.md §2.10). Memory is allocated when a slot is first used.
 */

import { CACHED_PAGES_MAX } from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../protocol/units.ts";

/** Slots are allocated in groups of this many: 4 MiB. */
const GROUP_PAGES = 1024;

export class PageCache {
  readonly #groups: (ArrayBuffer | undefined)[] = Array.from({ length: CACHED_PAGES_MAX / GROUP_PAGES });

  get allocatedBytes(): number {
    return this.#groups.reduce((sum, group) => sum + (group?.byteLength ?? 0), 0);
  }

  /** Returns the slot's memory, to read and to change. It has zeroes at first, and is valid until `free`. */
  page(slot: number): Uint8Array {
    const group = (this.#groups[Math.floor(slot / GROUP_PAGES)] ??= new ArrayBuffer(
      GROUP_PAGES * PAGE_BYTES,
    ));
    return new Uint8Array(group, (slot % GROUP_PAGES) * PAGE_BYTES, PAGE_BYTES);
  }

  /** Frees the memory at once. An idle process might not collect its garbage for hours. */
  free(): void {
    for (const group of this.#groups) group?.transfer(0);
    this.#groups.fill(undefined);
  }
}
