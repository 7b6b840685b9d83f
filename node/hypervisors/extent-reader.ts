/**
 * Parses a hypervisor's memory stream for an `ExtentFinder`. The stream consists of headers ("heads"), which the finder
 * reads, and of bodies, which hold the guest's memory or are skipped. Frames may wrap the stream: see stream-frames.ts.
 */

import type { MemoryExtent } from "./memory-extents.ts";
import { FrameReader } from "./stream-frames.ts";

/**
 * Parses a header. If the header is incomplete, returns the total number of bytes needed. Otherwise declares what comes
 * next with `expect` and `body`, and returns 0.
 */
export type HeadReader = (head: Buffer) => number;

/**
 * Parses complete records in `data` from index `at`, and adds their extents. `offset` is the position of `data` in the
 * stream. Returns the index of the first record that is incomplete or needs the `HeadReader`.
 */
export type RecordSkimmer = (
  data: Uint8Array,
  at: number,
  into: { offset: number; extents: MemoryExtent[] },
) => number;

/** Maximum number of bytes of a head that a finder may ask for. */
const HEAD_BYTES_MAX = 16 << 10;

export class ExtentReader {
  readonly #frames: FrameReader | undefined;
  readonly #begin: () => void;
  readonly #head = Buffer.alloc(HEAD_BYTES_MAX);
  #headBytes = 0;
  #needed = 0;
  #read: HeadReader | undefined;
  #skim: RecordSkimmer | undefined;
  /** The bodies that come before the next header. A body without an `address` does not hold the guest's memory. */
  #bodies: { length: number; left: number; address: number | undefined }[] = [];
  #offset = 0;

  /** `begin`: called whenever a stream begins, to say what comes first. `isFramed`: whether frames wrap the stream. */
  constructor(begin: () => void, { isFramed = true } = {}) {
    this.#begin = begin;
    this.#frames = isFramed ? new FrameReader() : undefined;
  }

  /** Bytes received so far of an incomplete body of guest memory; 0 outside such a body. */
  get begunBytes(): number {
    const body = this.#bodies[0];
    return body?.address === undefined ? 0 : body.length - body.left;
  }

  /**
   * Lets `read` parse the next header once `needed` bytes are there. Without `read`, ignores the rest of the stream. `skim`
   * is a faster way for records that repeat: it gets the bytes first.
   */
  expect(read: HeadReader | undefined, needed = 1, skim?: RecordSkimmer): 0 {
    this.#skim = skim;
    this.#read = read;
    this.#needed = needed;
    return 0;
  }

  /** Declares that a body of `length` bytes comes next. With `address`, it holds the guest's memory at that address. */
  body(length: number, address?: number): void {
    if (length > 0) this.#bodies.push({ length, left: length, address });
  }

  push(bytes: Uint8Array): MemoryExtent[] {
    if (this.#offset === 0) this.#begin();
    const extents: MemoryExtent[] = [];
    for (const part of this.#frames?.push(bytes) ?? [{ type: "data", data: bytes } as const]) {
      if (part.type === "again") {
        this.#bodies = [];
        this.#headBytes = 0;
        this.#begin();
      }
      if (part.type !== "data") continue;
      const offset = this.#offset + part.data.byteOffset - bytes.byteOffset;
      this.#take(part.data, offset, extents);
    }
    this.#offset += bytes.length;
    return extents;
  }

  #take(data: Uint8Array, offset: number, extents: MemoryExtent[]): void {
    for (let at = 0; at < data.length && this.#read !== undefined; ) {
      const body = this.#bodies[0];
      if (body !== undefined) {
        const length = Math.min(body.left, data.length - at);
        const begunBytes = body.length - body.left;
        // Frames may split a body, so report each piece. Without frames, report the whole body at its first byte.
        const isInPieces = this.#frames !== undefined;
        if (body.address !== undefined && (isInPieces || begunBytes === 0)) {
          extents.push({
            offset: offset + at,
            length: isInPieces ? length : body.length,
            address: body.address + begunBytes,
          });
        }
        body.left -= length;
        if (body.left === 0) this.#bodies.shift();
        at += length;
        continue;
      }
      if (this.#headBytes === 0 && this.#skim !== undefined) at = this.#skim(data, at, { offset, extents });
      const part = data.subarray(at, at + this.#needed - this.#headBytes);
      this.#head.set(part, this.#headBytes);
      this.#headBytes += part.length;
      at += part.length;
      if (this.#headBytes === this.#needed) this.#readHead();
    }
  }

  #readHead(): void {
    const needed = this.#read!(this.#head.subarray(0, this.#headBytes));
    if (needed === 0) this.#headBytes = 0;
    else this.#needed = needed;
    // No real header is this long, so the stream has an unknown format: stop parsing it.
    if (this.#needed > HEAD_BYTES_MAX) this.#read = undefined;
  }

  /** Skips bytes until `matches` accepts a run of `needed` bytes, and then reads that run with `found`. */
  search(needed: number, matches: (head: Buffer) => boolean, found: HeadReader): void {
    const window = Buffer.alloc(needed);
    let filled = 0;
    this.expect((head) => {
      window.copyWithin(0, 1);
      window[needed - 1] = head[0]!;
      filled += 1;
      return filled >= needed && matches(window) ? found(window) : 0;
    }, 1);
  }
}
