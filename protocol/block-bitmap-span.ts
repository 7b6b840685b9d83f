/**
 * A block bitmap (a set of blocks of one virtual disk) is divided into chunks of 128 MiB. A span is 64 adjacent chunks,
 * and covers 8 GiB of the disk. A disk of many TiB has thousands of spans; most are empty or full, and those take no
 * memory of their own.
 */

import { CHUNK_BLOCKS, type Chunk } from "./block-bitmap-wire.ts";

export const SPAN_CHUNKS = 64;
export const SPAN_BLOCKS = SPAN_CHUNKS * CHUNK_BLOCKS;
/** Memory that one span takes: its array of references to chunks, and the overhead of the objects. */
export const SPAN_BYTES = SPAN_CHUNKS * 8 + 128;

export class Span {
  /** The chunks of this span, in order; undefined in place of an empty chunk. */
  readonly chunks: (Chunk | undefined)[];
  /** How many blocks of this span are in the set. */
  population: number;
  /** True once another bitmap may share this span; the span is read-only from then on. */
  isShared = false;

  private constructor(chunks: (Chunk | undefined)[], population: number) {
    this.chunks = chunks;
    this.population = population;
  }

  /**
   * One object that stands for every span whose blocks are all in the set, so that full spans take no memory. Not used
   * for a disk's last span if that is shorter than the others.
   */
  static readonly FULL = Span.#full();

  static empty(): Span {
    return new Span(new Array<Chunk | undefined>(SPAN_CHUNKS).fill(undefined), 0);
  }

  static #full(): Span {
    const span = new Span(new Array<Chunk | undefined>(SPAN_CHUNKS).fill("full"), SPAN_BLOCKS);
    span.isShared = true;
    return span;
  }

  /**
   * Returns a copy of this span for a bitmap that is going to change it. Both spans refer to the same chunks, so a
   * chunk must be copied too before it is changed.
   */
  copy(): Span {
    for (const chunk of this.chunks) if (chunk !== undefined && chunk !== "full") chunk.isShared = true;
    return new Span(this.chunks.slice(), this.population);
  }

  /** Memory in bytes that the span takes, without the reference to it in the bitmap. */
  get allocatedBytes(): number {
    if (this === Span.FULL) return 0;
    let bytes = SPAN_BYTES;
    for (const chunk of this.chunks) {
      if (chunk !== undefined && chunk !== "full") bytes += chunk.allocatedBytes;
    }
    return bytes;
  }
}

/** Visits the chunks of span `number` (64 adjacent chunks) that are not empty, each with its index in the bitmap. */
export function eachChunk(number: number, span: Span, visit: (index: number, chunk: Chunk) => void): void {
  for (let slot = 0; slot < SPAN_CHUNKS; slot++) {
    const chunk = span.chunks[slot];
    if (chunk !== undefined) visit(number * SPAN_CHUNKS + slot, chunk);
  }
}
