/**
 * Holds pages of a migrating VM's memory as they were last sent, in numbered slots. Both hosts have one, and the source
 * says which page goes into which slot (PROTOCOL.md §2.10). Memory is allocated when a slot is first used.
 */

import { BANK_PAGES, BANKS_MAX } from "../../../protocol/limits.ts";
import type { Ability } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../protocol/units.ts";

/** Slots are allocated in groups of this many: 4 MiB. */
const GROUP_PAGES = 1024;
export const BANK_BYTES: number = BANK_PAGES * PAGE_BYTES;
/** A cache may take this share of a host's free memory. */
const FREE_SHARE = 1 / 4;

/** Returns the page cache size, in banks, that a host can afford for a guest with `memoryBytes`. At least 1. */
export function banksFor(memoryBytes: number, freeBytes: number): number {
  const spare = Math.floor((freeBytes * FREE_SHARE) / BANK_BYTES);
  return Math.max(1, Math.min(Math.ceil(memoryBytes / BANK_BYTES), spare, BANKS_MAX));
}

/** Returns how many banks both hosts can spare. `peerHas` says whether the destination has announced an ability. */
export function agreedBanks(ownBanks: number, peerHas: (ability: Ability) => boolean): number {
  for (let banks = BANKS_MAX; banks > 1; banks--) {
    if (peerHas(`page-banks-${banks}`)) return Math.min(banks, ownBanks);
  }
  return 1;
}

export class PageCache {
  readonly slotCount: number;
  readonly #groups: (ArrayBuffer | undefined)[] = [];

  constructor(slotCount = BANK_PAGES) {
    this.slotCount = slotCount;
  }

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

  /** Frees the memory explicitly, because an idle process might not collect its garbage for hours. */
  free(): void {
    freeGradually(this.#groups.splice(0).filter((group) => group !== undefined));
  }
}

/** Frees one group in each turn of the event loop. Freeing gigabytes at once would delay the guests' disk requests. */
function freeGradually(groups: ArrayBuffer[]): void {
  groups.pop()?.transfer(0);
  if (groups.length > 0) setImmediate(freeGradually, groups);
}
