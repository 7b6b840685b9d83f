/**
 * Inspects the outgoing memory stream on a slow link. Leaves out the pages that the destination has kept since the VM
 * last ran there, and keeps the memory here for the VM's return.
 */

import { DIGEST_SIZE_BYTES } from "../../../../protocol/limits.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { digestOf } from "../../../../storage/blocks/digests.ts";
import type { ExtentFinder, MemoryExtent } from "../../../hypervisors/memory-extents.ts";
import type { MemoryFile } from "../../domains/kept-memory.ts";
import { DigestTable } from "../digest-table.ts";

type Piece = { offset: number; data: Uint8Array };

/** The digests of the pages that the destination has kept. */
export class KnownPages {
  #table: DigestTable | undefined;

  add(digests: Uint8Array): void {
    this.#table ??= new DigestTable();
    for (let from = 0; from < digests.length; from += DIGEST_SIZE_BYTES) {
      this.#table.set(digests.subarray(from, from + DIGEST_SIZE_BYTES), 1);
    }
  }

  /** Forgets the digests. Call this before asking the destination again: it may have restarted and lost the pages. */
  forget(): void {
    this.#table = undefined;
  }

  /** Returns the page's digest if the destination has the page. */
  digestOf(page: Uint8Array): Uint8Array | undefined {
    if (this.#table === undefined) return undefined;
    const digest = digestOf(page);
    return this.#table.get(digest) === 0 ? undefined : digest;
  }
}

export class MemoryPages {
  #finder: ExtentFinder | undefined;
  readonly #known: KnownPages;
  readonly #file: MemoryFile | undefined;
  /** Extents of guest memory whose data has not completely appeared in the stream yet. */
  #open: MemoryExtent[] = [];
  /** Where whole pages begin in the stream, in order; only those that the destination may still need. */
  #starts: number[] = [];
  /**
   * The `memory-short` messages that the destination has not taken yet: where each ends in the stream, and how many
   * bytes it leaves out.
   */
  #short: { end: number; leftOutBytes: number }[] = [];
  #isRefused = false;
  #takenBytes = 0;

  constructor(finder: ExtentFinder, { known, file }: { known: KnownPages; file: MemoryFile | undefined }) {
    this.#finder = finder;
    this.#known = known;
    this.#file = file;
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
    const found = this.#find(data);
    const extents = [...this.#open, ...found];
    this.#open = extents.filter((extent) => extent.offset + extent.length > end);
    for (const extent of found) {
      for (let at = 0; at + PAGE_BYTES <= extent.length; at += PAGE_BYTES)
        this.#starts.push(extent.offset + at);
    }
    for (const extent of extents) {
      const from = Math.max(offset, extent.offset);
      const part = data.subarray(from - offset, extent.offset + extent.length - offset);
      if (part.length > 0) this.#file?.write(extent.address + from - extent.offset, part);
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

  /** From now on, sends all pages: the destination has lost some of those that it had kept. */
  refuse(): void {
    this.#isRefused = true;
  }

  /** Returns how much of this piece to send now: a page that is cut off at its end waits for the next message. */
  lengthOf({ offset, data }: Piece): number {
    const end = offset + data.length;
    const cut = this.#starts.findLast((start) => start < end);
    return cut !== undefined && cut > offset && cut + PAGE_BYTES > end ? cut - offset : data.length;
  }

  /** Returns the message that brings this piece of the stream to the destination. */
  messageOf({ offset, data }: Piece): Extract<SourceMessage, { type: "memory" | "memory-short" }> {
    const places: number[] = [];
    const digests: Uint8Array[] = [];
    const rest: Uint8Array[] = [];
    let from = 0;
    for (const start of this.#isRefused ? [] : this.#starts) {
      const place = start - offset;
      if (place < 0) continue;
      if (place + PAGE_BYTES > data.length) break;
      const digest = this.#known.digestOf(data.subarray(place, place + PAGE_BYTES));
      if (digest === undefined) continue;
      places.push(place);
      digests.push(digest);
      rest.push(data.subarray(from, place));
      from = place + PAGE_BYTES;
    }
    if (places.length === 0) return { type: "memory", offset, data };
    rest.push(data.subarray(from));
    this.#short.push({ end: offset + data.length, leftOutBytes: places.length * PAGE_BYTES });
    return {
      type: "memory-short",
      offset,
      places,
      digests: Buffer.concat(digests),
      data: Buffer.concat(rest),
    };
  }

  /** Call this when the destination has taken the stream up to `offset`. */
  taken(offset: number): void {
    const isTaken = ({ end }: { end: number }): boolean => end <= offset;
    for (const { leftOutBytes } of this.#short.filter(isTaken)) this.#takenBytes += leftOutBytes;
    this.#short = this.#short.filter((message) => !isTaken(message));
    const first = this.#starts.findIndex((start) => start >= offset);
    this.#starts = first < 0 ? [] : this.#starts.slice(first);
  }

  /** Call this when the stream is sent again from the first byte that the destination has not taken. */
  again(): void {
    this.#short = [];
  }
}
