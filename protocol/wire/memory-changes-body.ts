/**
 * Encodes and decodes the message `memory-changes`. Each page's offset and cache slot are delta-encoded against the
 * previous page, which compresses well. Slot deltas count within a cache bank. The bank number shares a field with
 * `isChanges`, so the format is unchanged for hosts that know only bank 0.
 */

import { assert } from "../errors.ts";
import { BANK_PAGES, BANKS_MAX, DIGEST_SIZE_BYTES, MEMORY_CHUNK_SIZE_MAX } from "../limits.ts";
import type { CachedPage, SourceMessage } from "../messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../units.ts";
import type { MessageBody } from "./message-body.ts";

export const MEMORY_CHANGES_BODY: MessageBody<Extract<SourceMessage, { type: "memory-changes" }>> = {
  number: 0x0030,
  write({ offset, pages, digest, data }, to) {
    assert(data.length <= MEMORY_CHUNK_SIZE_MAX, "a chunk of memory over its limit");
    assert(digest.length === DIGEST_SIZE_BYTES, "a digest of another length");
    to.integer(offset);
    to.integer(pages.length);
    let end = 0;
    let lastSlot = 0;
    for (const { place, slot, isChanges } of pages) {
      to.integer(place - end);
      to.integer((slot - lastSlot + BANK_PAGES) % BANK_PAGES);
      to.integer(2 * Math.floor(slot / BANK_PAGES) + (isChanges ? 1 : 0));
      end = place + PAGE_BYTES;
      lastSlot = slot % BANK_PAGES;
    }
    const rest = new Uint8Array(DIGEST_SIZE_BYTES + data.length);
    rest.set(digest);
    rest.set(data, DIGEST_SIZE_BYTES);
    return rest;
  },
  read(from) {
    const offset = from.integer("offset");
    const count = from.integer("pages", { min: 1, max: MEMORY_CHUNK_SIZE_MAX / PAGE_BYTES });
    const pages: CachedPage[] = [];
    let end = 0;
    let slot = 0;
    while (pages.length < count) {
      const place = end + from.integer("pages.place", { min: 0, max: MEMORY_CHUNK_SIZE_MAX });
      end = place + PAGE_BYTES;
      if (end > MEMORY_CHUNK_SIZE_MAX)
        throw from.wrong("pages.place", "a memory page lies beyond the end of a chunk");
      slot = (slot + from.integer("pages.slot", { min: 0, max: BANK_PAGES - 1 })) % BANK_PAGES;
      const bankAndKind = from.integer("pages.bank", { min: 0, max: 2 * BANKS_MAX - 1 });
      pages.push({ place, slot: (bankAndKind >> 1) * BANK_PAGES + slot, isChanges: bankAndKind % 2 === 1 });
    }
    const rest = from.rest("data", {
      min: DIGEST_SIZE_BYTES,
      max: DIGEST_SIZE_BYTES + MEMORY_CHUNK_SIZE_MAX,
    });
    const digest = rest.subarray(0, DIGEST_SIZE_BYTES);
    return { type: "memory-changes", offset, pages, digest, data: rest.subarray(DIGEST_SIZE_BYTES) };
  },
};
