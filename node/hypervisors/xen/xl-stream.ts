/**
 * Parses the stream of `xl migrate` as it passes through, to find its end and the progress of its first pass over memory. xl
 * reports neither in any other way, and it acts on its own once the stream has ended. Also picks the parts that a receiver needs.
 *
 *   xl       magic of 32 bytes, 4 × u32 (order, flags, flags, length), configuration in JSON
 *   libxl    "LibxlFmt", version, options; records of type and length, padded to 8; type 0 ends the stream
 *   libxc    inside libxl's record 1: two headers of 24 and 16 bytes, then records as above; type 0 returns to libxl's
 *
 * Numbers of libxc are little-endian; its names and versions are big-endian. Page data comes in records of up to 1024 page
 * numbers, which increase within a pass. A lower number begins the next pass.
 *
 * The first pass names every page up to the guest's highest one, and Xen puts a few just below 4 GiB. So a small guest's stream has
 * up to a thousand records, 8 MiB, that name only pages which do not exist. The receiver does nothing with these, so they are left out.
 */

import { badStream } from "../errors.ts";
import { COUNT_RECORD } from "./save-helper-protocol.ts";

export type StreamProgress = {
  /** The current pass over the memory: 0 before the memory is sent, 1 during the first pass. */
  pass: number;
  /** The number of the page after the highest one that this pass has sent. */
  nextPage: number;
};

const XL_MAGIC = "Xen saved domain, xl format\n \0 \r";
const XL_HEADER_BYTES = 48;
const XL_BYTE_ORDER = 0x01020304;
/**
 * The flags in the stream's header. Only the one for libxl's present format is set. With the flag for a configuration
 * in JSON, xl would not read ours, which has the syntax of xl.cfg.
 */
const XL_FLAGS = 2;
const LIBXL_MAGIC = "LibxlFmt";
const LIBXL_HEADER_BYTES = 16;
const LIBXC_HEADERS_BYTES = 40;
const LIBXC_MARKER = 0xffffffffffffffffn;
const RECORD_HEAD_BYTES = 8;
/** The size of the head of a record with pages: their count and a reserved field. The number of each page follows. */
const PAGES_HEAD_BYTES = 8;
const PAGE_NUMBER_BYTES = 8;
/** Maximum size of a record's list of page numbers; libxc writes 8 KiB. */
const PAGE_NUMBERS_BYTES_MAX = 1 << 20;
const PAGE_BYTES = 4096;
const RECORD = { libxl: { end: 0, libxc: 1 }, libxc: { end: 0, pageData: 1 } } as const;
/** The limit for the configuration; xl writes a few KiB. */
const CONFIG_BYTES_MAX = 1 << 20;
/** libxc's own limit for a record. */
const RECORD_BYTES_MAX = 128 << 20;
/** The low bits of a page's 64-bit word are its number; the higher ones have its type. */
const PAGE_NUMBER_BITS = 52;
/** The value of a page word's top four bits if the page does not exist. */
const NO_PAGE_TYPE = 0xf;
/** The offset of the guest type in libxc's headers, and its value for HVM and PVH guests. */
const KIND = { at: 24, hvm: 2 } as const;

type Expecting =
  | "xl-header"
  | "config"
  | "libxl-header"
  | "libxl-record"
  | "libxc-headers"
  | "libxc-record"
  | "count"
  | "pages"
  | "page-numbers";

/** Returns the beginning of a stream for xl, up to libxl's part, with a configuration in the syntax of xl.cfg. */
export function xlStreamHead(config: string): Buffer {
  const text = Buffer.from(config);
  const head = Buffer.alloc(XL_HEADER_BYTES + 4);
  head.write(XL_MAGIC, "latin1");
  for (const [index, value] of [XL_BYTE_ORDER, XL_FLAGS, 0, 4 + text.length, text.length].entries())
    head.writeUInt32LE(value, XL_MAGIC.length + 4 * index);
  return Buffer.concat([head, text]);
}

export class XlStreamReader {
  readonly progress: StreamProgress = { pass: 0, nextPage: 0 };
  /** For each pass so far, the size of the pages in it. The last one may still grow. */
  readonly passBytes: number[] = [];
  /** xl's configuration of the VM, and where it ends in the stream; undefined until it has been read. */
  config: { text: string; end: number } | undefined;
  #expecting: Expecting = "xl-header";
  #wanted = XL_HEADER_BYTES;
  #collected: Buffer[] = [];
  #collectedBytes = 0;
  #toSkip = 0;
  /** How many bytes of the present record are the contents of pages; these come last. */
  #contentsBytes = 0;
  #pageRecordBytes = 0;
  #isWhole = false;
  #isHvm = false;
  #dirtyPages: number | undefined;
  /** The headers of the present record. They are held back until its page numbers show whether it is left out. */
  #undecided: Buffer[] = [];

  /** True if the stream has ended in order. */
  get isWhole(): boolean {
    return this.#isWhole;
  }

  /** How many bytes of an incomplete page are at the end of what was read so far. */
  get begunPageBytes(): number {
    const read = this.#contentsBytes - this.#toSkip;
    return this.#toSkip > 0 && read > 0 ? read % PAGE_BYTES : 0;
  }

  /** Returns the number of dirty pages, if our save helper has reported one since the last call. */
  takeCount(): number | undefined {
    const count = this.#dirtyPages;
    this.#dirtyPages = undefined;
    return count;
  }

  /**
   * Reads the next bytes of the stream, and returns the next parts of it that a receiver needs. A header is returned when it is
   * complete. Throws HYPERVISOR_BAD_STREAM; the stream cannot be continued after that.
   */
  push(bytes: Uint8Array): Uint8Array[] {
    const needed: Uint8Array[] = [];
    let at = 0;
    while (at < bytes.length) {
      if (this.#isWhole) throw badStream("more data follows the end of the memory stream");
      if (this.#toSkip > 0) {
        const skipped = Math.min(this.#toSkip, bytes.length - at);
        needed.push(bytes.subarray(at, at + skipped));
        this.#toSkip -= skipped;
        at += skipped;
        continue;
      }
      const part = bytes.subarray(at, at + this.#wanted - this.#collectedBytes);
      this.#collected.push(Buffer.from(part));
      this.#collectedBytes += part.length;
      at += part.length;
      if (this.#collectedBytes < this.#wanted) break;
      const whole = Buffer.concat(this.#collected);
      this.#collected = [];
      this.#collectedBytes = 0;
      this.#undecided.push(whole);
      this.#take(whole);
      const isDecided = !["count", "pages", "page-numbers"].includes(this.#expecting);
      if (isDecided) needed.push(...this.#undecided.splice(0));
    }
    return needed;
  }

  #take(bytes: Buffer): void {
    switch (this.#expecting) {
      case "xl-header": {
        if (bytes.toString("latin1", 0, XL_MAGIC.length) !== XL_MAGIC)
          throw badStream("the data is not a migration stream of xl");
        const length = bytes.readUInt32LE(44);
        if (length < 4 || length > CONFIG_BYTES_MAX)
          throw badStream(`its configuration has an invalid length of ${length} bytes`);
        this.#expect("config", length);
        return;
      }
      case "config":
        // The first four bytes are the length of the configuration's text, and the text follows.
        this.config = {
          text: bytes.toString("utf8", 4, 4 + Math.min(bytes.readUInt32LE(0), bytes.length - 4)),
          end: XL_HEADER_BYTES + bytes.length,
        };
        this.#expect("libxl-header", LIBXL_HEADER_BYTES);
        return;
      case "libxl-header":
        if (bytes.toString("latin1", 0, 8) !== LIBXL_MAGIC) throw badStream("libxl's header is missing");
        this.#expect("libxl-record", RECORD_HEAD_BYTES);
        return;
      case "libxl-record":
        this.#libxlRecord(bytes);
        return;
      case "libxc-headers":
        if (bytes.readBigUInt64LE(0) !== LIBXC_MARKER) throw badStream("libxc's header is missing");
        this.#isHvm = bytes.readUInt32LE(KIND.at) === KIND.hvm;
        this.#expect("libxc-record", RECORD_HEAD_BYTES);
        return;
      case "libxc-record":
        this.#libxcRecord(bytes);
        return;
      case "count":
        this.#dirtyPages = bytes.readUInt32LE(0);
        this.#undecided = [];
        this.#expect("libxc-record", RECORD_HEAD_BYTES);
        return;
      case "pages":
        this.#expect("page-numbers", this.#numbersBytesOf(bytes));
        return;
      case "page-numbers":
        this.#pages(bytes);
        this.#expect("libxc-record", RECORD_HEAD_BYTES);
        return;
    }
  }

  #libxlRecord(head: Buffer): void {
    const { type, length } = recordOf(head);
    if (type === RECORD.libxl.end) {
      this.#isWhole = true;
      return;
    }
    this.#skip(length);
    if (type === RECORD.libxl.libxc) {
      this.#expect("libxc-headers", LIBXC_HEADERS_BYTES);
      return;
    }
    this.#expect("libxl-record", RECORD_HEAD_BYTES);
  }

  #libxcRecord(head: Buffer): void {
    const { type, length } = recordOf(head);
    if (type === RECORD.libxc.end) {
      this.#expect("libxl-record", RECORD_HEAD_BYTES);
      return;
    }
    if (type === COUNT_RECORD.type && length === COUNT_RECORD.bodyBytes) {
      this.#expect("count", length);
      return;
    }
    if (type === RECORD.libxc.pageData && length >= PAGES_HEAD_BYTES) {
      this.#pageRecordBytes = length;
      this.#expect("pages", PAGES_HEAD_BYTES);
      return;
    }
    this.#skip(length);
    this.#expect("libxc-record", RECORD_HEAD_BYTES);
  }

  #numbersBytesOf(head: Buffer): number {
    const count = head.readUInt32LE(0);
    const bytes = PAGE_NUMBER_BYTES * count;
    const bytesMax = Math.min(this.#pageRecordBytes - PAGES_HEAD_BYTES, PAGE_NUMBERS_BYTES_MAX);
    if (count === 0 || bytes > bytesMax) {
      throw badStream(`${count} pages do not fit a record of ${this.#pageRecordBytes} bytes`);
    }
    return bytes;
  }

  #pages(numbers: Buffer): void {
    const numberAt = (at: number): number =>
      Number(BigInt.asUintN(PAGE_NUMBER_BITS, numbers.readBigUInt64LE(at)));
    const { progress } = this;
    if (numberAt(0) < progress.nextPage || progress.pass === 0) progress.pass += 1;
    progress.nextPage = numberAt(numbers.length - PAGE_NUMBER_BYTES) + 1;
    this.#contentsBytes = this.#pageRecordBytes - PAGES_HEAD_BYTES - numbers.length;
    this.passBytes[progress.pass - 1] = (this.passBytes[progress.pass - 1] ?? 0) + this.#contentsBytes;
    this.#toSkip = this.#contentsBytes;
    // The receiver of a PV VM keeps each page's type, so it needs every record.
    if (this.#isHvm && this.#contentsBytes === 0 && namesNoPage(numbers)) this.#undecided = [];
  }

  /** Skips a record that has no pages. */
  #skip(bytes: number): void {
    this.#toSkip = bytes;
    this.#contentsBytes = 0;
  }

  #expect(what: Expecting, bytes: number): void {
    this.#expecting = what;
    this.#wanted = bytes;
  }
}

function namesNoPage(numbers: Buffer): boolean {
  for (let at = PAGE_NUMBER_BYTES - 1; at < numbers.length; at += PAGE_NUMBER_BYTES) {
    if (numbers[at]! >> 4 !== NO_PAGE_TYPE) return false;
  }
  return true;
}

function recordOf(head: Buffer): { type: number; length: number } {
  const length = head.readUInt32LE(4);
  if (length > RECORD_BYTES_MAX) throw badStream(`a record has an invalid length of ${length} bytes`);
  return { type: head.readUInt32LE(0), length: Math.ceil(length / 8) * 8 };
}
