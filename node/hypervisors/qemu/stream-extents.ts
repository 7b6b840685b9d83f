/**
 * Finds the guest's memory in QEMU's migration stream, which our own frames wrap: see stream-frames.ts. Knows only the
 * sections `ram`, which come first. What follows them, or is unknown, has no extents.
 *
 *   ... START id "ram" ... blocks: (name, length)*, END OF SECTION     PART id  pages*, END OF SECTION     PART ...
 *
 *   a page: 8 bytes with address and flags, the name of its block unless it is that of the last page, then a byte (for a
 *   page that is the same byte everywhere), 4096 bytes, or its changes (XBZRLE: a byte, their length, the changes)
 */

import { ExtentReader, type RecordSkimmer } from "../extent-reader.ts";
import type { ExtentFinder, MemoryExtent } from "../memory-extents.ts";

const SECTION = { start: 1, part: 2, end: 3, command: 8, footer: 0x7e } as const;
/** The bytes that follow the id at the start of the section `ram`: its name, instance 0 and version 4. */
const RAM = Buffer.from("\x03ram\0\0\0\0\0\0\0\x04", "latin1");
const ID_BYTES = 4;
const START_BYTES = 1 + ID_BYTES + RAM.length;
/** Size of a section header (type, id), a command header (type, number, length), or a footer. */
const SECTION_HEAD_BYTES = 1 + ID_BYTES;
const FLAG = { same: 0x02, page: 0x08, end: 0x10, sameBlock: 0x20, changes: 0x40, flush: 0x200 } as const;
/** The lowest bits of a page's address are flags. */
const FLAGS = 0xfffn;
const PAGE_BYTES = 4096;
const PAGE_HEAD_BYTES = 8;
const CHANGES_HEAD_BYTES = 3;

export class QemuExtents implements ExtentFinder {
  readonly #reader: ExtentReader;
  #ramId = 0;
  /** The start address that our extents give each of QEMU's memory blocks, by the block's name. */
  readonly #blocks = new Map<string, number>();
  #blockBytes = { known: 0, total: 0 };
  /** The address of the block that the last page belongs to. */
  #block = 0;

  /** `isFramed`: whether our frames wrap the stream. */
  constructor({ isFramed = true } = {}) {
    this.#reader = new ExtentReader(() => this.#begin(), { isFramed });
  }

  /** How many of the last bytes belong to a page that is not complete yet. */
  get begunPageBytes(): number {
    return this.#reader.begunBytes;
  }

  push(bytes: Uint8Array): MemoryExtent[] {
    return this.#reader.push(bytes);
  }

  /** Looks for the start of the section `ram`. What comes before it depends on the machine. */
  #begin(): void {
    this.#blocks.clear();
    const isStart = (head: Buffer): boolean =>
      head[0] === SECTION.start && head.subarray(1 + ID_BYTES).equals(RAM);
    this.#reader.search(START_BYTES, isStart, (head) => {
      this.#ramId = head.readUInt32BE(1);
      return this.#reader.expect((total) => this.#total(total), 8);
    });
  }

  #total(head: Buffer): number {
    this.#blockBytes = { known: 0, total: Number(head.readBigUInt64BE() & ~FLAGS) };
    return this.#reader.expect((block) => this.#blockOf(block));
  }

  #blockOf(head: Buffer): number {
    const end = 1 + head[0]!;
    if (head.length < end + 8) return end + 8;
    this.#blocks.set(head.toString("latin1", 1, end), this.#blockBytes.known);
    this.#blockBytes.known += Number(head.readBigUInt64BE(end));
    const areAll = this.#blockBytes.known >= this.#blockBytes.total;
    return areAll ? this.#expectPage() : this.#reader.expect((block) => this.#blockOf(block));
  }

  #expectPage(): 0 {
    return this.#reader.expect((page) => this.#page(page), PAGE_HEAD_BYTES, this.#skimPages);
  }

  /** Fast path for pages in the same block as the previous page. That is nearly all of them: 262,144 per GiB. */
  readonly #skimPages: RecordSkimmer = (data, from, { offset, extents }) => {
    const view = new DataView(data.buffer, data.byteOffset, data.length);
    let at = from;
    while (at + PAGE_HEAD_BYTES < data.length) {
      const low = view.getUint32(at + 4);
      const flags = low % PAGE_BYTES;
      if (flags === (FLAG.same | FLAG.sameBlock)) {
        at += PAGE_HEAD_BYTES + 1;
        continue;
      }
      const start = at + PAGE_HEAD_BYTES;
      if (flags === (FLAG.changes | FLAG.sameBlock) && start + CHANGES_HEAD_BYTES <= data.length) {
        const end = start + CHANGES_HEAD_BYTES + view.getUint16(start + 1);
        if (end > data.length) break;
        at = end;
        continue;
      }
      if (flags !== (FLAG.page | FLAG.sameBlock) || start + PAGE_BYTES > data.length) break;
      const address = this.#block + view.getUint32(at) * 2 ** 32 + low - flags;
      extents.push({ offset: offset + start, length: PAGE_BYTES, address });
      at = start + PAGE_BYTES;
    }
    return at;
  };

  #page(head: Buffer): number {
    const word = head.readBigUInt64BE();
    const flags = Number(word & FLAGS);
    if (flags === FLAG.end) return this.#reader.expect((footer) => this.#footer(footer), SECTION_HEAD_BYTES);
    if (flags === FLAG.flush) return this.#expectPage();
    const kind = flags & ~FLAG.sameBlock;
    if (kind !== FLAG.same && kind !== FLAG.page && kind !== FLAG.changes)
      return this.#reader.expect(undefined);
    if ((flags & FLAG.sameBlock) === 0) {
      const end = 9 + (head[8] ?? 0);
      if (head.length < end) return end;
      this.#block = this.#blocks.get(head.toString("latin1", 9, end)) ?? -1;
      if (this.#block < 0) return this.#reader.expect(undefined);
    }
    if (kind === FLAG.changes)
      return this.#reader.expect((changes) => this.#changes(changes), CHANGES_HEAD_BYTES);
    const address = this.#block + Number(word & ~FLAGS);
    if (kind === FLAG.page) this.#reader.body(PAGE_BYTES, address);
    else this.#reader.body(1);
    return this.#expectPage();
  }

  #changes(head: Buffer): number {
    this.#reader.body(head.readUInt16BE(1));
    return this.#expectPage();
  }

  #footer(head: Buffer): number {
    const isFooter = head[0] === SECTION.footer;
    return this.#reader.expect(isFooter ? (section) => this.#section(section) : undefined);
  }

  /**
   * Reads the head of a section. It understands only further parts of `ram`, and commands, whose head contains their
   * length.
   */
  #section(head: Buffer): number {
    const type = head[0];
    const isPart = type === SECTION.part || type === SECTION.end;
    if (!isPart && type !== SECTION.command) return this.#reader.expect(undefined);
    if (head.length < SECTION_HEAD_BYTES) return SECTION_HEAD_BYTES;
    if (type === SECTION.command) {
      this.#reader.body(head.readUInt16BE(3));
      return this.#reader.expect((section) => this.#section(section));
    }
    const isRam = head.readUInt32BE(1) === this.#ramId;
    return isRam ? this.#expectPage() : this.#reader.expect(undefined);
  }
}
