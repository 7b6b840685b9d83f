/**
 * A set of blocks of one disk (paper §1.5, the layered bitmap). It has three layers:
 *
 *    spans    | empty | full | ■ |        8 GiB each
 *    chunks   | empty | ■ | full | …      128 MiB each
 *    bits     1001…                       see `chunk-bits.ts`
 *
 * Empty and full parts have no layer below them, so a set costs memory for its contents, not for the size of the disk.
 * Spans, chunks and the bitmap each keep a count of their blocks, so no bits are read to count them. A clone shares
 * spans and chunks until either bitmap changes them. This makes copies fast, because a frozen VM may be waiting for
 * them.
 *
 * `pack` reduces a set that is kept for long to its wire form, a few bytes per run of blocks, to save memory.
 *
 * The set is mutable, because copying it at every state transition would cost more than the migration. It may change
 * between two steps of an iteration; the iteration then continues from its current position.
 */

import { eachChunk, SPAN_BLOCKS, SPAN_BYTES, SPAN_CHUNKS, Span } from "./block-bitmap-span.ts";
import {
  CHUNK_BLOCKS,
  type Chunk,
  chunkSizeOf,
  decodeChunks,
  encodeChunks,
  type PlacedChunks,
} from "./block-bitmap-wire.ts";
import { badField } from "./bytes.ts";
import { ChunkBits } from "./chunk-bits.ts";
import { assert, type ProtocolError } from "./errors.ts";
import { BLOCK_COUNT_MAX } from "./limits.ts";
import type { BlockIndex, BlockRun } from "./units.ts";

// Block numbers are below 2^32, so `>>>` and `&` are exact for them. The end of a range may be exactly 2^32, for
// which both operators are wrong, so code that handles the end of a range divides instead.
const CHUNK_SHIFT = Math.log2(CHUNK_BLOCKS);
const CHUNK_MASK = CHUNK_BLOCKS - 1;
const SPAN_SHIFT = Math.log2(SPAN_BLOCKS);
const SLOT_MASK = SPAN_CHUNKS - 1;

const REFERENCE_BYTES = 8;

export class BlockBitmap {
  #blockCount: number;
  /** The spans of the set, undefined in place of an empty one. No spans while the set is packed (see `pack`). */
  #spans: (Span | undefined)[];
  #isPacked = false;
  #population = 0;
  /** The wire form of the set, cached until the set changes, because journals ask for it repeatedly. */
  #encoded: Uint8Array | undefined;

  constructor(blockCount: number) {
    assert(Number.isSafeInteger(blockCount) && blockCount >= 0 && blockCount <= BLOCK_COUNT_MAX);
    this.#blockCount = blockCount;
    this.#spans = new Array(spanCountOf(blockCount)).fill(undefined);
  }

  static full(blockCount: number): BlockBitmap {
    const bitmap = new BlockBitmap(blockCount);
    bitmap.addRange(0, blockCount);
    return bitmap;
  }

  static of(blockCount: number, blocks: Iterable<BlockIndex>): BlockBitmap {
    const bitmap = new BlockBitmap(blockCount);
    for (const block of blocks) bitmap.add(block);
    return bitmap;
  }

  /** How many blocks the disk has, whether they are in the set or not. */
  get blockCount(): number {
    return this.#blockCount;
  }

  /** How many blocks are in the set. */
  get population(): number {
    return this.#population;
  }

  /** Bytes of memory that the set takes: its spans, or only its wire form while it is packed. */
  get allocatedBytes(): number {
    if (this.#isPacked) return this.#encoded!.length;
    return this.#spans.reduce(
      (sum, span) => sum + (span?.allocatedBytes ?? 0),
      this.#spans.length * REFERENCE_BYTES,
    );
  }

  has(block: BlockIndex): boolean {
    this.#assertBlock(block);
    if (this.#isPacked) this.#unpack();
    const chunk = this.#spans[block >>> SPAN_SHIFT]?.chunks[(block >>> CHUNK_SHIFT) & SLOT_MASK];
    return chunk !== undefined && (chunk === "full" || chunk.has(block & CHUNK_MASK));
  }

  add(block: BlockIndex): void {
    this.#assign(block, true);
  }

  /** Removes a block from the set. Returns whether it was in the set. */
  delete(block: BlockIndex): boolean {
    return this.#assign(block, false);
  }

  addRange(start: BlockIndex, count: number): void {
    this.#assignRange(start, count, true);
  }

  deleteRange(start: BlockIndex, count: number): void {
    this.#assignRange(start, count, false);
  }

  /** Returns the set's lowest block at or after `from` and before `end`; undefined if there is none. */
  next(from: BlockIndex = 0, end: BlockIndex = this.#blockCount): BlockIndex | undefined {
    this.#assertFrom(from);
    const block = this.#find(from, end, true);
    return block < end ? block : undefined;
  }

  /**
   * Returns the first run of adjacent blocks in the set that begins at or after `from` and before `end`, or only its
   * first `countMax` blocks. The run may reach beyond `end`.
   */
  nextRun(from: BlockIndex, countMax: number, end?: BlockIndex): BlockRun | undefined {
    assert(countMax > 0);
    const start = this.next(from, end);
    if (start === undefined) return undefined;
    const stop = this.#find(start, Math.min(this.#blockCount, start + countMax), false);
    return { start, count: stop - start };
  }

  *runs(): Iterable<BlockRun> {
    let run = this.nextRun(0, this.#blockCount + 1);
    while (run !== undefined) {
      yield run;
      run = this.nextRun(run.start + run.count, this.#blockCount + 1);
    }
  }

  *[Symbol.iterator](): Iterator<BlockIndex> {
    for (let block = this.next(); block !== undefined; block = this.next(block + 1)) yield block;
  }

  /** Adapts the set to a disk that has grown. `isSet` says whether the new blocks are in the set. */
  grow(blockCount: number, { isSet }: { isSet: boolean }): void {
    const before = this.#blockCount;
    assert(Number.isSafeInteger(blockCount) && blockCount >= before && blockCount <= BLOCK_COUNT_MAX);
    if (blockCount === before) return;
    if (this.#isPacked) this.#unpack();
    // The last chunk may be short and marked as full. In a larger disk, that mark would include new blocks. So remove
    // the chunk's blocks, and add them again below.
    const lastStart = Math.floor(Math.max(0, before - 1) / CHUNK_BLOCKS) * CHUNK_BLOCKS;
    const wasFull = before > lastStart && this.#find(lastStart, before, false) === before;
    if (wasFull) this.deleteRange(lastStart, before - lastStart);
    this.#blockCount = blockCount;
    while (this.#spans.length < spanCountOf(blockCount)) this.#spans.push(undefined);
    this.#encoded = undefined;
    if (wasFull) this.addRange(lastStart, before - lastStart);
    if (isSet) this.addRange(before, blockCount - before);
  }

  /** Adds all blocks of `other` to this set. `other` may have been made when the disk was smaller. */
  union(other: BlockBitmap): void {
    if (other.blockCount < this.#blockCount) {
      const grown = other.clone();
      grown.grow(this.#blockCount, { isSet: false });
      other = grown;
    }
    this.#combine(other, (number, mine, theirs) => {
      if (theirs === undefined || mine === theirs || mine === Span.FULL) return;
      if (mine === undefined || theirs === Span.FULL) this.#setSpan(number, theirs);
      else {
        eachChunk(number, theirs, (index, chunk) => {
          const present = mine.chunks[index & SLOT_MASK];
          if (present === chunk) return;
          if (chunk === "full") this.#setChunk(index, "full");
          else if (present === undefined) this.#setChunk(index, shared(chunk));
          else if (present !== "full") this.#change(index, (bits) => bits.union(chunk));
        });
      }
    });
  }

  /** Removes all blocks of `other` from this set. */
  subtract(other: BlockBitmap): void {
    this.#combine(other, (number, mine, theirs) => {
      if (mine === undefined || theirs === undefined) return;
      if (mine === theirs || theirs === Span.FULL) this.#setSpan(number, undefined);
      else {
        eachChunk(number, theirs, (index, chunk) => {
          const present = mine.chunks[index & SLOT_MASK];
          if (present === undefined) return;
          if (chunk === "full" || present === chunk) this.#setChunk(index, undefined);
          else this.#change(index, (bits) => bits.subtract(chunk));
        });
      }
    });
  }

  /** Removes all blocks from this set that are not in `other` too. */
  intersect(other: BlockBitmap): void {
    this.#combine(other, (number, mine, theirs) => {
      if (mine === undefined || mine === theirs || theirs === Span.FULL) return;
      if (theirs === undefined) this.#setSpan(number, undefined);
      else {
        eachChunk(number, mine, (index, present) => {
          const chunk = theirs.chunks[index & SLOT_MASK];
          if (present === chunk) return;
          if (chunk === undefined) this.#setChunk(index, undefined);
          else if (chunk !== "full") this.#change(index, (bits) => bits.intersect(chunk));
        });
      }
    });
  }

  clone(): BlockBitmap {
    if (this.#isPacked) return BlockBitmap.#ofPacked(this);
    const bitmap = new BlockBitmap(this.#blockCount);
    bitmap.union(this);
    return bitmap;
  }

  static #ofPacked(packed: BlockBitmap): BlockBitmap {
    const bitmap = new BlockBitmap(0);
    bitmap.#blockCount = packed.#blockCount;
    bitmap.#population = packed.#population;
    bitmap.#encoded = packed.#encoded;
    bitmap.#isPacked = true;
    return bitmap;
  }

  clear(): void {
    this.deleteRange(0, this.#blockCount);
  }

  equals(other: BlockBitmap): boolean {
    if (this.#blockCount !== other.#blockCount || this.#population !== other.#population) return false;
    const theirs = other.#readableSpans();
    return this.#readableSpans().every((span, number) => {
      const their = theirs[number];
      if (span === their) return true;
      if (span?.population !== their?.population || span === undefined || their === undefined) return false;
      return span.chunks.every((chunk, slot) => {
        const other = their.chunks[slot];
        if (typeof chunk !== "object" || typeof other !== "object") return chunk === other;
        return chunk.population === other.population && chunk.equals(other);
      });
    });
  }

  /** Keeps only the wire form until the set is next read or changed, to save memory. Returns this set. */
  pack(): this {
    this.encode();
    this.#spans = [];
    this.#isPacked = true;
    return this;
  }

  /** Returns the wire form of the set (`block-bitmap-wire.ts`). Callers must not change it. */
  encode(): Uint8Array {
    this.#encoded ??= encodeChunks(this.chunks(), this.#blockCount);
    return this.#encoded;
  }

  /**
   * Reads a set from its wire form. Throws ProtocolError if `bytes` do not encode a set for `blockCount` blocks, or if
   * the set would take more than `allocatedBytesMax` in memory: a few bytes can describe a very large set.
   */
  static decode(bytes: Uint8Array, blockCount: number, allocatedBytesMax = Infinity): BlockBitmap {
    const referencesBytes = spanCountOf(blockCount) * REFERENCE_BYTES;
    if (referencesBytes > allocatedBytesMax) throw tooLarge(allocatedBytesMax);
    const bitmap = new BlockBitmap(blockCount);
    let allocatedBytes = referencesBytes;
    for (const { index, count, chunk } of decodeChunks(bytes, blockCount)) {
      if (allocatedBytes > allocatedBytesMax) throw tooLarge(allocatedBytesMax);
      const span = bitmap.#spans[Math.floor(index / SPAN_CHUNKS)];
      if (chunk === "full") {
        const start = index * CHUNK_BLOCKS;
        bitmap.addRange(start, Math.min(count * CHUNK_BLOCKS, blockCount - start));
      } else {
        bitmap.#setChunk(index, chunk);
        allocatedBytes += chunk.allocatedBytes;
      }
      if (span === undefined) allocatedBytes += SPAN_BYTES;
    }
    if (allocatedBytes > allocatedBytesMax) throw tooLarge(allocatedBytesMax);
    // Keep the received wire form for `encode`. Copy it, because `bytes` may be a view of a large buffer.
    bitmap.#encoded = new Uint8Array(bytes);
    return bitmap;
  }

  #unpack(): void {
    this.#spans = this.#readableSpans();
    this.#isPacked = false;
  }

  /** Returns the spans for reading. If the set is packed (only in wire form), decodes them and leaves it packed. */
  #readableSpans(): (Span | undefined)[] {
    return this.#isPacked ? BlockBitmap.decode(this.#encoded!, this.#blockCount).#spans : this.#spans;
  }

  /** Yields the chunks that are not empty; do not change them. Fast, because a frozen guest may wait for this. */
  *chunks(): Generator<PlacedChunks> {
    if (this.#isPacked) return yield* decodeChunks(this.#encoded!, this.#blockCount);
    for (let number = 0; number < this.#spans.length; number++) {
      const span = this.#spans[number];
      if (span === undefined) continue;
      const first = number * SPAN_CHUNKS;
      if (span === Span.FULL) {
        yield { index: first, count: SPAN_CHUNKS, chunk: "full" };
        continue;
      }
      for (let slot = 0; slot < SPAN_CHUNKS; slot++) {
        const chunk = span.chunks[slot];
        if (chunk !== undefined) yield { index: first + slot, count: 1, chunk };
      }
    }
  }

  /** Adds or removes a block. Returns whether it was in the set. Runs for each guest write, so it is fast. */
  #assign(block: BlockIndex, value: boolean): boolean {
    this.#assertBlock(block);
    if (this.#isPacked) this.#unpack();
    const index = block >>> CHUNK_SHIFT;
    const at = block & CHUNK_MASK;
    const span = this.#spans[block >>> SPAN_SHIFT];
    const chunk = span?.chunks[index & SLOT_MASK];
    const before = chunk !== undefined && (chunk === "full" || chunk.has(at));
    if (before === value) return before;
    const grown = value ? 1 : -1;
    if (chunk !== undefined && chunk !== "full" && !chunk.isShared && !span!.isShared) {
      const population = chunk.population + grown;
      if (population > 0 && population < this.#sizeOf(index)) {
        chunk.flip(at);
        chunk.population = population;
        span!.population += grown;
        this.#population += grown;
        this.#encoded = undefined;
        return before;
      }
    }
    const bits = this.#bitsOf(index);
    bits.flip(at);
    this.#settle(index, bits, grown);
    return before;
  }

  #assignRange(start: BlockIndex, count: number, value: boolean): void {
    const end = start + count;
    assert(Number.isSafeInteger(start) && start >= 0 && Number.isSafeInteger(count) && count >= 0);
    assert(end <= this.#blockCount, `blocks ${start} to ${end} of ${this.#blockCount}`);
    if (this.#isPacked) this.#unpack();
    for (let from = start; from < end; ) {
      const number = from >>> SPAN_SHIFT;
      if (from === number * SPAN_BLOCKS && end - from >= SPAN_BLOCKS) {
        this.#setSpan(number, value ? Span.FULL : undefined);
        from += SPAN_BLOCKS;
      } else {
        const stop = Math.min(end, (Math.floor(from / CHUNK_BLOCKS) + 1) * CHUNK_BLOCKS);
        this.#assignInChunk(from, stop, value);
        from = stop;
      }
    }
  }

  #assignInChunk(from: BlockIndex, end: BlockIndex, value: boolean): void {
    const index = from >>> CHUNK_SHIFT;
    const chunk = this.#spans[from >>> SPAN_SHIFT]?.chunks[index & SLOT_MASK];
    if (chunk === (value ? "full" : undefined)) return;
    if (end - from === this.#sizeOf(index)) {
      this.#setChunk(index, value ? "full" : undefined);
      return;
    }
    const first = index * CHUNK_BLOCKS;
    const bits = this.#bitsOf(index);
    const changed = bits.assign(from - first, end - first, value);
    this.#settle(index, bits, value ? changed : -changed);
  }

  /** Returns the first block at or after `from` that is (or is not) in the set, or `end` if there is none. */
  #find(from: BlockIndex, end: BlockIndex, value: boolean): BlockIndex {
    if (this.#isPacked) this.#unpack();
    while (from < end) {
      const span = this.#spans[from >>> SPAN_SHIFT];
      if (span === undefined || span === Span.FULL) {
        if ((span !== undefined) === value) return from;
        from = Math.min(end, ((from >>> SPAN_SHIFT) + 1) * SPAN_BLOCKS);
        continue;
      }
      const first = (from >>> CHUNK_SHIFT) * CHUNK_BLOCKS;
      const to = Math.min(end, first + CHUNK_BLOCKS);
      const chunk = span.chunks[(from >>> CHUNK_SHIFT) & SLOT_MASK];
      if (chunk === undefined || chunk === "full") {
        if ((chunk !== undefined) === value) return from;
      } else {
        const found = first + chunk.next(from - first, to - first, value);
        if (found < to) return found;
      }
      from = to;
    }
    return end;
  }

  #combine(
    other: BlockBitmap,
    combine: (number: number, mine: Span | undefined, theirs: Span | undefined) => void,
  ): void {
    assert(other.#blockCount === this.#blockCount, "bitmaps of two sizes");
    if (this.#isPacked) this.#unpack();
    const theirs = other.#readableSpans();
    for (let number = 0; number < theirs.length; number++)
      combine(number, this.#spans[number], theirs[number]);
  }

  /** Changes the bits of a chunk. `change` returns how many blocks it added (negative: removed). */
  #change(index: number, change: (bits: ChunkBits) => number): void {
    const bits = this.#bitsOf(index);
    this.#settle(index, bits, change(bits));
  }

  /** Returns a chunk's bits to be changed. The caller must then pass them to `#settle`, which stores them. */
  #bitsOf(index: number): ChunkBits {
    const chunk = this.#spanToChange(Math.floor(index / SPAN_CHUNKS)).chunks[index & SLOT_MASK];
    if (typeof chunk === "object") return chunk.isShared ? chunk.clone() : chunk;
    const fresh = ChunkBits.none();
    if (chunk === "full") fresh.population = fresh.assign(0, this.#sizeOf(index), true);
    return fresh;
  }

  /** Stores a chunk's changed bits. `grown` is how many blocks the change added (negative: removed). */
  #settle(index: number, bits: ChunkBits, grown: number): void {
    const span = this.#spans[Math.floor(index / SPAN_CHUNKS)]!;
    bits.population += grown;
    if (bits.population === 0) span.chunks[index & SLOT_MASK] = undefined;
    else span.chunks[index & SLOT_MASK] = bits.population === this.#sizeOf(index) ? "full" : bits;
    this.#grown(span, index, grown);
  }

  #setChunk(index: number, chunk: Chunk | undefined): void {
    const span = this.#spanToChange(Math.floor(index / SPAN_CHUNKS));
    const before = this.#populationOf(index, span.chunks[index & SLOT_MASK]);
    span.chunks[index & SLOT_MASK] = chunk;
    this.#grown(span, index, this.#populationOf(index, chunk) - before);
  }

  #populationOf(index: number, chunk: Chunk | undefined): number {
    if (chunk === undefined) return 0;
    return chunk === "full" ? this.#sizeOf(index) : chunk.population;
  }

  #spanToChange(number: number): Span {
    const span = this.#spans[number];
    if (span !== undefined && !span.isShared) return span;
    return (this.#spans[number] = span?.copy() ?? Span.empty());
  }

  /** Adds `grown`, which may be negative, to the block counts of a span and of the whole set. */
  #grown(span: Span, index: number, grown: number): void {
    span.population += grown;
    this.#population += grown;
    // The set has changed, so the cached wire form is outdated.
    this.#encoded = undefined;
    if (span.population === 0) this.#spans[Math.floor(index / SPAN_CHUNKS)] = undefined;
    else if (span.population === SPAN_BLOCKS) this.#spans[Math.floor(index / SPAN_CHUNKS)] = Span.FULL;
  }

  /** Replaces span `number`. The new span may belong to another set too, so it is read-only from now on. */
  #setSpan(number: number, span: Span | undefined): void {
    this.#population += (span?.population ?? 0) - (this.#spans[number]?.population ?? 0);
    if (span !== undefined) span.isShared = true;
    this.#spans[number] = span;
    this.#encoded = undefined;
  }

  #sizeOf(index: number): number {
    return chunkSizeOf(index, this.#blockCount);
  }

  #assertBlock(block: BlockIndex): void {
    assert(Number.isSafeInteger(block) && block >= 0 && block < this.#blockCount, "a block outside the disk");
  }

  /** Checks the start of a search. It may be one past the last block, where a loop over all blocks ends. */
  #assertFrom(from: BlockIndex): void {
    assert(Number.isSafeInteger(from) && from >= 0 && from <= this.#blockCount, "a block outside the disk");
  }
}

function spanCountOf(blockCount: number): number {
  return Math.ceil(blockCount / SPAN_BLOCKS);
}

function shared(bits: ChunkBits): ChunkBits {
  bits.isShared = true;
  return bits;
}

function tooLarge(allocatedBytesMax: number): ProtocolError {
  return badField("bitmap", `the bitmap takes more than ${allocatedBytesMax} bytes`);
}

export function populationOf(bitmaps: readonly BlockBitmap[]): number {
  return bitmaps.reduce((sum, bitmap) => sum + bitmap.population, 0);
}
