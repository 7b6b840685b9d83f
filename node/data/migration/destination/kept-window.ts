/**
 * Reads a file of kept memory a little ahead of the memory stream, and tags its pages. A tagged page stays in memory until
 * the stream has passed it. So the guest gets the very bytes that were tagged, whatever happens to the file.
 */

import { PAGE_TAG_SIZE_BYTES, TAGGED_PAGES_MAX, TAGS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import type { DestinationMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { isZero } from "../../../../storage/blocks/digests.ts";
import type { Tagger } from "../page-tag.ts";
import type { KeptReader } from "./kept-reader.ts";

export type PageTags = Extract<DestinationMessage, { type: "page-tags" }>;

export class KeptWindow {
  readonly #file: KeptReader;
  readonly #tagger: Tagger;
  /** A ring of pages and their numbers. It holds those from the `#first` to the `#end` that were ever put in. */
  readonly #ring = Buffer.allocUnsafeSlow(TAGGED_PAGES_MAX * PAGE_BYTES);
  readonly #numbers = new Float64Array(TAGGED_PAGES_MAX);
  #first = 0;
  #end = 0;
  /** The number of the next page to read. */
  #position = 0;
  #isRead = false;

  constructor(file: KeptReader, tagger: Tagger) {
    this.#file = file;
    this.#tagger = tagger;
  }

  /** Whether the file has more pages, and the window has room for them. */
  get wantsMore(): boolean {
    return !this.#isRead && this.#end - this.#first + TAGS_PER_MESSAGE_MAX <= TAGGED_PAGES_MAX;
  }

  /** Reads the next piece of the file, and returns its tags; undefined if it has only zeroes. Call it one at a time. */
  async readMore(): Promise<PageTags | undefined> {
    const { first, count, bytes } = await this.#file.next(this.#position);
    this.#isRead = count === 0;
    const pages: number[] = [];
    const tags = Buffer.allocUnsafe(count * PAGE_TAG_SIZE_BYTES);
    // The stream may have passed some of these pages during the read.
    for (let number = this.#position; number < first + count; number++) {
      const from = (number - first) * PAGE_BYTES;
      const page = bytes.subarray(from, from + PAGE_BYTES);
      if (isZero(page)) continue;
      this.#tagger(number, page, tags.subarray(pages.length * PAGE_TAG_SIZE_BYTES));
      pages.push(number);
      const slot = this.#end++ % TAGGED_PAGES_MAX;
      this.#ring.set(page, slot * PAGE_BYTES);
      this.#numbers[slot] = number;
    }
    this.#position = Math.max(this.#position, first + count);
    if (pages.length > 0)
      return { type: "page-tags", pages, tags: tags.subarray(0, pages.length * PAGE_TAG_SIZE_BYTES) };
    await this.#skipHole();
    return undefined;
  }

  /** Drops the pages before this one. */
  reached(number: number): void {
    this.#first = this.#indexFrom(number);
    this.#position = Math.max(this.#position, number);
  }

  /** Returns the page until the next `readMore`; undefined if it is not in the window. */
  page(number: number): Uint8Array | undefined {
    const index = this.#indexFrom(number);
    const slot = index % TAGGED_PAGES_MAX;
    if (index === this.#end || this.#numbers[slot] !== number) return undefined;
    return this.#ring.subarray(slot * PAGE_BYTES, (slot + 1) * PAGE_BYTES);
  }

  /** Frees the pages at once, without a garbage collection. No read may be in progress, and no call may follow. */
  free(): void {
    this.#ring.buffer.transfer(0);
  }

  #indexFrom(number: number): number {
    let [low, high] = [this.#first, this.#end];
    while (low < high) {
      const middle = Math.floor((low + high) / 2);
      if (this.#numbers[middle % TAGGED_PAGES_MAX]! < number) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  async #skipHole(): Promise<void> {
    if (this.#isRead) return;
    const number = await this.#file.dataFrom(this.#position);
    if (number === undefined) this.#isRead = true;
    else this.#position = Math.max(this.#position, number);
  }
}
