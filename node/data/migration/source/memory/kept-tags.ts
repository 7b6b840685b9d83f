/**
 * Holds the tags of the pages that the destination has kept, until the first pass over the memory reaches them. Tags and
 * pages both come in the order of their addresses, so a queue suffices.
 */

import { randomBytes } from "node:crypto";
import { PAGE_TAG_SIZE_BYTES, TAGGED_PAGES_MAX } from "../../../../../protocol/limits.ts";
import type { DestinationMessage, SourceMessage } from "../../../../../protocol/messages.ts";
import { type Tagger, taggerFor } from "../../page-tag.ts";

type PageTags = Extract<DestinationMessage, { type: "page-tags" }>;

/** The destination is told of the stream's progress after this many pages, so that it reads on in its file. */
const REACHED_EVERY_PAGES = 256;

export class KeptTags {
  #tagger: Tagger | undefined;
  #batches: PageTags[] = [];
  /** The first unused tag of the first batch. */
  #next = 0;
  #count = 0;
  #hasArrived = false;
  /** The number after that of the last page that was compared, and the last such number that the destination was told. */
  #reached = { now: 0, told: 0 };
  readonly #own = Buffer.alloc(PAGE_TAG_SIZE_BYTES);

  /** True from the first tags until `end`. */
  get areInUse(): boolean {
    return this.#hasArrived;
  }

  /** Forgets all tags, and returns the request for new ones. */
  ask(): Extract<SourceMessage, { type: "ask-tags" }> {
    this.end();
    const key = randomBytes(PAGE_TAG_SIZE_BYTES);
    this.#tagger = taggerFor(key);
    return { type: "ask-tags", key };
  }

  add(batch: PageTags): void {
    if (this.#tagger === undefined) return;
    // The tags before these have answered an earlier request.
    if (batch.pages[0]! <= (this.#batches.at(-1)?.pages.at(-1) ?? -1)) this.#clear();
    // A peer must not make the queue grow.
    if (this.#count > 2 * TAGGED_PAGES_MAX) return;
    this.#batches.push({ ...batch, tags: Buffer.from(batch.tags) });
    this.#count += batch.pages.length;
    this.#hasArrived = true;
  }

  /** Whether the destination has this very page. Drops the tags up to it, so a page that is sent again goes whole. */
  has(number: number, page: Uint8Array): boolean {
    this.#reached.now = Math.max(this.#reached.now, number + 1);
    for (let batch = this.#batches[0]; batch !== undefined; batch = this.#batches[0]) {
      const index = this.#next;
      if (batch.pages[index]! > number) return false;
      if (++this.#next === batch.pages.length) this.#dropBatch();
      if (batch.pages[index] !== number) continue;
      this.#tagger!(number, page, this.#own);
      const from = index * PAGE_TAG_SIZE_BYTES;
      // For so few bytes, a loop is faster than `Buffer.compare`.
      for (let at = 0; at < PAGE_TAG_SIZE_BYTES; at++)
        if (this.#own[at] !== batch.tags[from + at]) return false;
      return true;
    }
    return false;
  }

  /** Returns the message to send after the one with the pages that were compared last, if one is due. */
  reached(): Extract<SourceMessage, { type: "memory-reached" }> | undefined {
    const { now, told } = this.#reached;
    if (now - told < REACHED_EVERY_PAGES) return undefined;
    this.#reached.told = now;
    return { type: "memory-reached", page: now };
  }

  /** Leaves no more pages out, until the next `ask`. */
  end(): void {
    this.#clear();
    this.#tagger = undefined;
    this.#hasArrived = false;
    this.#reached = { now: 0, told: 0 };
  }

  #dropBatch(): void {
    this.#count -= this.#batches.shift()!.pages.length;
    this.#next = 0;
  }

  #clear(): void {
    this.#batches = [];
    this.#next = 0;
    this.#count = 0;
  }
}
