/** Caches the pages of the memory stream that the source names, and applies their later changes (PROTOCOL.md §2.10). */

import { badField } from "../../../../protocol/bytes.ts";
import { MEMORY_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { applyChanges } from "../../../../protocol/page-changes.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { digestOf } from "../../../../storage/blocks/digests.ts";
import type { PageCache } from "../page-cache.ts";

/**
 * Returns the part of the stream that the message stands for; undefined if the result has another digest, because the
 * hosts' caches differ, or if this host's cache is too small.
 * Throws ProtocolError if the message's data does not fit its list of pages.
 */
export function withChangesApplied(
  { pages, digest, data }: Extract<SourceMessage, { type: "memory-changes" }>,
  cache: PageCache,
): Uint8Array | undefined {
  if (pages.some(({ slot }) => slot >= cache.slotCount)) return undefined;
  const whole = Buffer.allocUnsafe(MEMORY_CHUNK_SIZE_MAX);
  let from = 0;
  let length = 0;
  const next = (count: number): Uint8Array => {
    if (from + count > data.length)
      throw badField("memory-changes.data", "the data is shorter than the memory pages that it lists");
    from += count;
    return data.subarray(from - count, from);
  };
  for (const { place, slot, isChanges } of pages) {
    whole.set(next(place - length), length);
    const page = cache.page(slot);
    if (isChanges) from += applyChanges(data.subarray(from), page);
    else page.set(next(PAGE_BYTES));
    whole.set(page, place);
    length = place + PAGE_BYTES;
  }
  const rest = data.subarray(from);
  if (length + rest.length > whole.length)
    throw badField("memory-changes.data", "the memory data exceeds the size limit of a message");
  whole.set(rest, length);
  const stream = whole.subarray(0, length + rest.length);
  return Buffer.compare(digestOf(stream), digest) === 0 ? stream : undefined;
}
