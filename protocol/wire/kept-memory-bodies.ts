/** Encodes and decodes the messages about memory that the destination has kept. Page numbers are sent as gaps. */

import { assert } from "../errors.ts";
import {
  LONG_CHUNK_SIZE_MAX,
  MEMORY_KEY_SIZE_BYTES,
  MEMORY_KEYS_MAX,
  PAGE_TAG_SIZE_BYTES,
  TAGS_PER_MESSAGE_MAX,
} from "../limits.ts";
import type { DestinationMessage, KeptPage, SourceMessage } from "../messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../units.ts";
import type { FieldReader } from "./fields.ts";
import type { MessageBody } from "./message-body.ts";
import { ID_LENGTH_MAX } from "./shared-fields.ts";

/** Enough for 4 PiB of addresses. A page's offset in a file stays a safe integer. */
const PAGE_NUMBER_MAX = 2 ** 40;

export const ASK_TAGS_BODY: MessageBody<Extract<SourceMessage, { type: "ask-tags" }>> = {
  number: 0x0031,
  write({ key }) {
    assert(key.length === PAGE_TAG_SIZE_BYTES, "a key of another length");
    return key;
  },
  read: (from) => ({
    type: "ask-tags",
    key: from.rest("key", { min: PAGE_TAG_SIZE_BYTES, max: PAGE_TAG_SIZE_BYTES }),
  }),
};

export const MEMORY_KEYS_BODY: MessageBody<Extract<SourceMessage, { type: "memory-keys" }>> = {
  number: 0x8034,
  write({ keys }, to) {
    assert(keys.length <= MEMORY_KEYS_MAX, "too many keys");
    to.integer(keys.length);
    const all = new Uint8Array(keys.length * MEMORY_KEY_SIZE_BYTES);
    for (const [index, { host, key }] of keys.entries()) {
      assert(key.length === MEMORY_KEY_SIZE_BYTES, "a key of another length");
      to.name(host, ID_LENGTH_MAX);
      all.set(key, index * MEMORY_KEY_SIZE_BYTES);
    }
    return all;
  },
  read(from) {
    const count = from.integer("keys", { min: 1, max: MEMORY_KEYS_MAX });
    const hosts = Array.from({ length: count }, () => from.name("host", ID_LENGTH_MAX));
    const length = count * MEMORY_KEY_SIZE_BYTES;
    const all = from.rest("keys", { min: length, max: length });
    // Copy the keys: they outlive the frame.
    const keys = hosts.map((host, index) => ({
      host,
      key: Uint8Array.from(all.subarray(index * MEMORY_KEY_SIZE_BYTES, (index + 1) * MEMORY_KEY_SIZE_BYTES)),
    }));
    return { type: "memory-keys", keys };
  },
};

export const PAGE_TAGS_BODY: MessageBody<Extract<DestinationMessage, { type: "page-tags" }>> = {
  number: 0x0130,
  write({ pages, tags }, to) {
    assert(pages.length <= TAGS_PER_MESSAGE_MAX, "too many tags");
    assert(tags.length === pages.length * PAGE_TAG_SIZE_BYTES, "other tags than pages");
    to.integer(pages.length);
    for (const [index, number] of pages.entries()) to.integer(number - (pages[index - 1] ?? -1) - 1);
    return tags;
  },
  read(from) {
    const count = from.integer("pages", { min: 1, max: TAGS_PER_MESSAGE_MAX });
    const pages: number[] = [];
    while (pages.length < count) pages.push(readNumber(from, pages.at(-1)));
    const length = count * PAGE_TAG_SIZE_BYTES;
    return { type: "page-tags", pages, tags: from.rest("tags", { min: length, max: length }) };
  },
};

export const MEMORY_KEPT_BODY: MessageBody<Extract<SourceMessage, { type: "memory-kept" }>> = {
  number: 0x0032,
  isBulk: true,
  write({ offset, pages, sum, data }, to) {
    assert(
      data.length + pages.length * PAGE_BYTES <= LONG_CHUNK_SIZE_MAX,
      "a chunk of memory over its limit",
    );
    to.integer(offset);
    to.integer(sum);
    to.integer(pages.length);
    let last = { place: -PAGE_BYTES, number: -1 };
    for (const page of pages) {
      to.integer(page.place - last.place - PAGE_BYTES);
      to.integer(page.number - last.number - 1);
      last = page;
    }
    return data;
  },
  read(from) {
    const offset = from.integer("offset");
    const sum = from.integer("sum", { min: 0, max: 2 ** 32 - 1 });
    const count = from.integer("pages", { min: 1, max: LONG_CHUNK_SIZE_MAX / PAGE_BYTES });
    const pages: KeptPage[] = [];
    let end = 0;
    while (pages.length < count) {
      const place = end + from.integer("pages.place", { min: 0, max: LONG_CHUNK_SIZE_MAX });
      pages.push({ place, number: readNumber(from, pages.at(-1)?.number) });
      end = place + PAGE_BYTES;
    }
    const data = from.rest("data", { min: 0, max: LONG_CHUNK_SIZE_MAX - count * PAGE_BYTES });
    if (end > data.length + count * PAGE_BYTES)
      throw from.wrong("pages.place", "a page lies beyond the end of the data");
    return { type: "memory-kept", offset, pages, sum, data };
  },
};

export const MEMORY_REACHED_BODY: MessageBody<Extract<SourceMessage, { type: "memory-reached" }>> = {
  number: 0x0033,
  write: ({ page }, to) => void to.integer(page),
  read: (from) => ({ type: "memory-reached", page: readNumber(from) }),
};

function readNumber(from: FieldReader, last = -1): number {
  const number = last + 1 + from.integer("page", { min: 0, max: PAGE_NUMBER_MAX });
  if (number > PAGE_NUMBER_MAX) throw from.wrong("page", "its number is too large");
  return number;
}
