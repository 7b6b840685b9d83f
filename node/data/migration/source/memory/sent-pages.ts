/**
 * Remembers pages of the memory stream as they were last sent, and sends only their changes the next time (PROTOCOL.md
 * §2.10). Chooses which pages both hosts cache.
 *
 * A hypervisor sends pages in passes, each in the order of their addresses. A cached page gives up its slot only after a
 * pass has skipped it. So the pages that the guest keeps writing displace the others. If they are too many for the cache,
 * those in it stay; dropping the oldest would drop each page just before it is sent again.
 */

import { BANK_PAGES } from "../../../../../protocol/limits.ts";
import type { CachedPage, SourceMessage } from "../../../../../protocol/messages.ts";
import { writeChanges } from "../../../../../protocol/page-changes.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../../protocol/units.ts";
import { digestOf } from "../../../../../storage/blocks/digests.ts";
import { PageCache } from "../../page-cache.ts";

/** A whole page in the stream. `number`: its address, in pages. `pass` counts the passes over the memory, from 0. */
export type StreamPage = { offset: number; number: number; pass: number };

type ChangesMessage = Extract<SourceMessage, { type: "memory-changes" }>;

/** For a page that is not cached, this many slots are examined. The search for the next page goes on after them. */
const PROBES = 8;

export class SentPages {
  #slotsMax: number;
  readonly #cache: PageCache;
  /** The slot of each cached page, by the page's number. */
  readonly #slots = new Map<number, number>();
  /** The page that was last sent into each slot. */
  readonly #pages: StreamPage[] = [];
  #nextProbe = 0;
  /** A message is built here, because its length is known only afterwards. */
  #scratch = new Uint8Array(0);

  constructor(slotsMax = BANK_PAGES) {
    this.#slotsMax = slotsMax;
    this.#cache = new PageCache(slotsMax);
  }

  has({ number }: StreamPage): boolean {
    return this.#slots.has(number);
  }

  /**
   * Returns the message for this piece of the stream, which contains `pages`; undefined if none of them is cached.
   * Messages must be sent in the order of the calls.
   */
  messageOf(
    { offset, data }: { offset: number; data: Uint8Array },
    pages: readonly StreamPage[],
  ): ChangesMessage | undefined {
    const cached: CachedPage[] = [];
    if (this.#scratch.length < data.length) this.#scratch = new Uint8Array(data.length);
    const shorter = this.#scratch;
    let length = 0;
    let from = 0;
    for (const page of pages) {
      const known = this.#slots.get(page.number);
      const slot = known ?? this.#slotFor(page);
      if (slot === undefined) continue;
      const place = page.offset - offset;
      shorter.set(data.subarray(from, place), length);
      length += place - from;
      from = place + PAGE_BYTES;
      const contents = data.subarray(place, from);
      const older = this.#cache.page(slot);
      const changesBytes =
        known === undefined ? undefined : writeChanges(contents, older, shorter.subarray(length));
      if (changesBytes === undefined) shorter.set(contents, length);
      length += changesBytes ?? PAGE_BYTES;
      older.set(contents);
      if (known === undefined) this.#slots.set(page.number, slot);
      this.#pages[slot] = page;
      cached.push({ place, slot, isChanges: changesBytes !== undefined });
    }
    if (cached.length === 0) return undefined;
    shorter.set(data.subarray(from), length);
    length += data.length - from;
    const digest = digestOf(data);
    return {
      type: "memory-changes",
      offset,
      pages: cached,
      digest,
      data: Buffer.from(shorter.subarray(0, length)),
    };
  }

  /** Forgets the pages that were sent from `offset` of the stream on: the destination may not have got them. */
  forgetFrom(offset: number): void {
    for (const [number, slot] of this.#slots) {
      if (this.#pages[slot]!.offset + PAGE_BYTES > offset) this.#slots.delete(number);
    }
  }

  /** Forgets all pages, and frees their memory. Uses only one bank from now on: the destination may have no more. */
  clear(): void {
    this.#slotsMax = Math.min(this.#slotsMax, BANK_PAGES);
    this.#nextProbe = 0;
    this.#slots.clear();
    this.#pages.length = 0;
    this.#cache.free();
  }

  /** Returns a slot for a page that has none; undefined if the cached pages are more likely to be sent again. */
  #slotFor(page: StreamPage): number | undefined {
    // The first pass has every page, and does not show which ones the guest writes. So it fills only one bank, and
    // displaces no page.
    const slotsMax = page.pass === 0 ? Math.min(this.#slotsMax, BANK_PAGES) : this.#slotsMax;
    if (this.#pages.length < slotsMax) return this.#pages.length;
    if (page.pass === 0) return undefined;
    for (let probe = 0; probe < PROBES; probe++) {
      const slot = this.#nextProbe;
      this.#nextProbe = (slot + 1) % this.#slotsMax;
      const { number, pass } = this.#pages[slot]!;
      if (this.#slots.get(number) !== slot) return slot;
      const isSkipped = pass < (number < page.number ? page.pass : page.pass - 1);
      if (!isSkipped) continue;
      this.#slots.delete(number);
      return slot;
    }
    return undefined;
  }
}
