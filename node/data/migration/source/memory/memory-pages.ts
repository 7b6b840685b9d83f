/**
 * Inspects the outgoing memory stream. Leaves out the pages that the destination has kept since the VM last ran there,
 * sends only the changes of pages that were sent before, and keeps the memory here for the VM's return.
 */

import { BANK_PAGES } from "../../../../../protocol/limits.ts";
import type { KeptPage, SourceMessage } from "../../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../../protocol/units.ts";
import { crc32 } from "../../../../../storage/sums/block-sum.ts";
import type { ExtentFinder, MemoryExtent } from "../../../../hypervisors/memory-extents.ts";
import type { MemoryFile } from "../../../domains/copies/kept-memory.ts";
import type { KeptTags } from "./kept-tags.ts";
import { SentPages, type StreamPage } from "./sent-pages.ts";

type Piece = { offset: number; data: Uint8Array };
type Allocate = (bytes: number) => Uint8Array;
type ShortMessage = Extract<SourceMessage, { type: "memory-kept" }>;
type MemoryMessage = Extract<SourceMessage, { type: "memory" | "memory-kept" | "memory-changes" }>;

/** Page deltas stop after this many refusals. The first may only mean that the destination lost its kept pages. */
const REFUSALS_MAX = 2;

export type MemoryPagesDeps = {
  tags: KeptTags;
  file: MemoryFile | undefined;
  /** Whether to send the changes of pages. `resentBytes`: how much memory the stream has had since its first pass. */
  wantsChanges?: (resentBytes: number) => boolean;
  /** The size of the cache for changes of pages; by default one bank. */
  banks?: number;
};

export class MemoryPages {
  #finder: ExtentFinder | undefined;
  readonly #tags: KeptTags;
  #file: MemoryFile | undefined;
  readonly #wantsChanges: (resentBytes: number) => boolean;
  readonly #sent: SentPages;
  /** Extents of guest memory whose data has not completely appeared in the stream yet. */
  #open: MemoryExtent[] = [];
  /** The whole pages in the stream, in order; only those that the destination may still need. */
  readonly #pages: StreamPage[] = [];
  #last = { address: -1, pass: 0 };
  #resentBytes = 0;
  /** The shortened messages that the destination has not taken yet: where each ends, and how many bytes it leaves out. */
  #short: { end: number; leftOutBytes: number }[] = [];
  /** How often the destination has lacked a page. */
  #refusals = 0;
  #sendsChanges = false;
  #takenBytes = 0;

  constructor(finder: ExtentFinder, deps: MemoryPagesDeps) {
    this.#finder = finder;
    this.#tags = deps.tags;
    this.#file = deps.file;
    this.#sent = new SentPages((deps.banks ?? 1) * BANK_PAGES);
    this.#wantsChanges = deps.wantsChanges ?? (() => false);
  }

  /** Bytes left out of the messages that the destination has not taken yet. */
  get leftOutBytes(): number {
    return this.#short.reduce((sum, { leftOutBytes }) => sum + leftOutBytes, 0);
  }

  /** Bytes left out of the messages that the destination has taken. */
  get takenLeftOutBytes(): number {
    return this.#takenBytes;
  }

  /** Call this with each piece of the stream, in order. */
  see({ offset, data }: Piece): void {
    const end = offset + data.length;
    // Keep sending page deltas after the first pass: they leave the link idle, so its measured speed is meaningless.
    const isSettled = this.#sendsChanges && this.#resentBytes > 0;
    this.#sendsChanges =
      isSettled || (this.#refusals < REFUSALS_MAX && this.#wantsChanges(this.#resentBytes));
    const found = this.#find(data);
    const areNeeded = this.mayLeaveOut();
    const firsts: MemoryExtent[] = [];
    for (const extent of found) {
      this.#countPass(extent);
      if (areNeeded) this.#notePages(extent);
      if (this.#file !== undefined && this.#last.pass === 0) firsts.push(extent);
    }
    // Keep only the first pass: the guest will write the pages of later ones again, and may be frozen during them.
    const extents = [...this.#open, ...firsts];
    if (this.#file === undefined || extents.length === 0) return;
    this.#open = extents.filter((extent) => extent.offset + extent.length > end);
    for (const extent of extents) {
      const from = Math.max(offset, extent.offset);
      const part = data.subarray(from - offset, extent.offset + extent.length - offset);
      if (part.length > 0) this.#file.write(extent.address + from - extent.offset, part);
    }
  }

  #find(data: Uint8Array): MemoryExtent[] {
    try {
      return this.#finder?.push(data) ?? [];
    } catch {
      // The finder does not understand the stream. Send everything from now on.
      this.#finder = undefined;
      return [];
    }
  }

  #countPass({ length, address }: MemoryExtent): void {
    const last = this.#last;
    if (address <= last.address) last.pass += 1;
    last.address = address;
    if (last.pass > 0) this.#resentBytes += length;
  }

  #notePages({ offset, length, address }: MemoryExtent): void {
    for (let at = 0; at + PAGE_BYTES <= length; at += PAGE_BYTES) {
      const number = Math.floor((address + at) / PAGE_BYTES);
      this.#pages.push({ offset: offset + at, number, pass: this.#last.pass });
    }
  }

  /**
   * Call this when the destination lacks a page. No more pages are left out, and both hosts fill their caches anew. After
   * `REFUSALS_MAX` calls, no more changes are sent either.
   */
  refuse(): void {
    this.#refusals += 1;
    this.#tags.end();
    this.#sent.clear();
    if (this.#refusals >= REFUSALS_MAX) this.#sendsChanges = false;
  }

  /** Call this if the link is fast after all. */
  stopKeeping(): void {
    this.#file = undefined;
  }

  /** True while pages may be sent as their changes. Such messages cannot be long. */
  get sendsChanges(): boolean {
    return this.#sendsChanges;
  }

  /** False if `messageOf` would send every piece as it is. */
  mayLeaveOut(): boolean {
    return this.#sendsChanges || this.#tags.areInUse;
  }

  /** Returns a message that has to follow that of `messageOf`, if there is one. */
  reached(): ReturnType<KeptTags["reached"]> {
    return this.#tags.reached();
  }

  /** Returns how much of this piece to send now: a page that is cut off at its end waits for the next message. */
  lengthOf({ offset, data }: Piece): number {
    const end = offset + data.length;
    const cut = this.#pages[this.#indexFrom(end) - 1]?.offset;
    return cut !== undefined && cut > offset && cut + PAGE_BYTES > end ? cut - offset : data.length;
  }

  /** Returns the message that brings this piece of the stream to the destination. `allocate` gives the buffer for a shortened piece. */
  messageOf(piece: Piece, allocate: Allocate = Buffer.allocUnsafeSlow): MemoryMessage {
    const { offset, data } = piece;
    const message = this.mayLeaveOut() ? this.#shortened(piece, allocate) : undefined;
    if (message === undefined) return { type: "memory", offset, data };
    this.#short.push({ end: offset + data.length, leftOutBytes: data.length - message.data.length });
    return message;
  }

  /** Shortens a piece by omitting pages that the destination has, or else by sending deltas. */
  #shortened(piece: Piece, allocate: Allocate): MemoryMessage | undefined {
    const end = piece.offset + piece.data.length;
    const pages = this.#pages.slice(this.#indexFrom(piece.offset), this.#indexFrom(end - PAGE_BYTES + 1));
    const short = this.#tags.areInUse ? this.#withoutKept(piece, pages, allocate) : undefined;
    return short ?? (this.#sendsChanges ? this.#sent.messageOf(piece, pages) : undefined);
  }

  #withoutKept(
    { offset, data }: Piece,
    pages: readonly StreamPage[],
    allocate: Allocate,
  ): ShortMessage | undefined {
    const kept: KeptPage[] = [];
    const rest: Uint8Array[] = [];
    let from = 0;
    for (const { offset: at, number, pass } of pages) {
      if (pass > 0) {
        this.#tags.end();
        break;
      }
      const place = at - offset;
      if (!this.#tags.has(number, data.subarray(place, place + PAGE_BYTES))) continue;
      kept.push({ place, number });
      rest.push(data.subarray(from, place));
      from = place + PAGE_BYTES;
    }
    if (kept.length === 0) return undefined;
    const short = allocate(data.length - kept.length * PAGE_BYTES);
    let length = 0;
    for (const part of [...rest, data.subarray(from)]) {
      short.set(part, length);
      length += part.length;
    }
    return { type: "memory-kept", offset, pages: kept, sum: crc32(data), data: short };
  }

  /** Returns the index of the first page that begins at `offset` of the stream, or later. */
  #indexFrom(offset: number): number {
    let low = 0;
    let high = this.#pages.length;
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (this.#pages[middle]!.offset < offset) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  /** Call this when the destination has taken the stream up to `offset`. */
  taken(offset: number): void {
    const isTaken = ({ end }: { end: number }): boolean => end <= offset;
    for (const { leftOutBytes } of this.#short.filter(isTaken)) this.#takenBytes += leftOutBytes;
    this.#short = this.#short.filter((message) => !isTaken(message));
    this.#pages.splice(0, this.#indexFrom(offset));
  }

  /** Call this when the stream is sent again from `offset` on, the first byte that the destination has not taken. */
  again(offset: number): void {
    this.#short = [];
    this.#sent.forgetFrom(offset);
  }

  /** Frees the cached pages. Call this when the stream is over. */
  end(): void {
    this.#refusals = REFUSALS_MAX;
    this.#sendsChanges = false;
    // Forgetting many pages takes milliseconds, and a frozen guest may be waiting to run again.
    setImmediate(() => this.#sent.clear());
  }
}
