/**
 * Finds the guest's memory in the stream of `xl migrate`, which our frames wrap: see xl-stream.ts. Looks for the headers of
 * libxc, whose records of type 1 have the pages.
 *
 *   record: type, length    of type 1: count, 0, then for each page its number and type, then the contents of those that
 *                           have any
 */

import { ExtentReader } from "../extent-reader.ts";
import type { ExtentFinder, MemoryExtent } from "../memory-extents.ts";

/** The marker at the beginning of libxc's part, and its name. */
const LIBXC = Buffer.from("\xff\xff\xff\xff\xff\xff\xff\xffXENF", "latin1");
const REST_OF_HEADERS_BYTES = 28;
const RECORD = { end: 0, pages: 1 } as const;
const RECORD_HEAD_BYTES = 8;
const PAGES_HEAD_BYTES = 8;
const PAGE_BYTES = 4096;
/** libxc writes at most this many pages into a record. */
const PAGES_MAX = 1024;
/** Pages of this type and of higher ones have no contents. */
const EMPTY_TYPE_MIN = 0xdn;
const TYPE_BITS = 60n;
const NUMBER_BITS = 52;

export class XenExtents implements ExtentFinder {
  readonly #reader = new ExtentReader(() => this.#begin());

  push(bytes: Uint8Array): MemoryExtent[] {
    return this.#reader.push(bytes);
  }

  #begin(): void {
    this.#reader.search(
      LIBXC.length,
      (head) => head.equals(LIBXC),
      () => {
        this.#reader.body(REST_OF_HEADERS_BYTES);
        return this.#expectRecord();
      },
    );
  }

  #expectRecord(): 0 {
    return this.#reader.expect((head) => this.#record(head), RECORD_HEAD_BYTES);
  }

  #record(head: Buffer): number {
    const type = head.readUInt32LE(0);
    if (type === RECORD.end) return this.#reader.expect(undefined);
    if (type === RECORD.pages) return this.#reader.expect((pages) => this.#pages(pages), PAGES_HEAD_BYTES);
    this.#reader.body(Math.ceil(head.readUInt32LE(4) / 8) * 8);
    return this.#expectRecord();
  }

  #pages(head: Buffer): number {
    const count = head.readUInt32LE(0);
    if (count > PAGES_MAX) return this.#reader.expect(undefined);
    const length = PAGES_HEAD_BYTES + 8 * count;
    if (head.length < length) return length;
    for (let at = PAGES_HEAD_BYTES; at < length; at += 8) {
      const word = head.readBigUInt64LE(at);
      if (word >> TYPE_BITS >= EMPTY_TYPE_MIN) continue;
      this.#reader.body(PAGE_BYTES, Number(BigInt.asUintN(NUMBER_BITS, word)) * PAGE_BYTES);
    }
    return this.#expectRecord();
  }
}
