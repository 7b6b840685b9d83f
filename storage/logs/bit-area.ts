/** A block bitmap in a file, one bit per block from the lowest bit of the first byte. */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import type { BlockIndex, BlockRun } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";

/** At most this many bytes of the bitmap are read or written at a time. */
const PIECE_BYTES = 64 << 10;
/** The kernel writes the page cache to disk in pages of this size. */
const PAGE_BYTES = 4 << 10;
const PAGE_BLOCKS = PAGE_BYTES * 8;

/**
 * Tells where the file may have set bits, so that the rest need not be read. Returns the first block at or after
 * `from` whose bit may be set; undefined if there is none.
 */
export type Candidates = (from: BlockIndex) => BlockIndex | undefined;
const EVERYWHERE: Candidates = (from) => from;
/** `Candidates` for an all-zero bitmap: nothing has to be read. */
export const NOWHERE: Candidates = () => undefined;

export class BitArea {
  readonly #file: ByteFile;
  readonly #offset: number;
  readonly #blockCount: number;
  readonly sizeBytes: number;

  constructor(file: ByteFile, options: { offset: number; blockCount: number }) {
    this.#file = file;
    this.#offset = options.offset;
    this.#blockCount = options.blockCount;
    this.sizeBytes = Math.ceil(options.blockCount / 8);
  }

  /**
   * Reads the set of blocks from the file. Returns undefined if the file is damaged, that is, if it has bits beyond
   * the last block, which we never write.
   */
  load(candidates = EVERYWHERE): BlockBitmap | undefined {
    const bitmap = new BlockBitmap(this.#blockCount);
    for (const { at, bytes } of this.#pieces(candidates)) {
      this.#file.pread(this.#offset + at, bytes);
      if (!addRuns(bitmap, at * 8, bytes)) return undefined;
    }
    return bitmap;
  }

  /** Makes the file equal to `bitmap`. Skips bytes that are equal already, so holes stay holes. */
  storeAll(bitmap: BlockBitmap, candidates = EVERYWHERE): void {
    const before = new Uint8Array(PIECE_BYTES);
    const either: Candidates = (from) => {
      const [old, next] = [candidates(from), bitmap.next(from)];
      return old === undefined || next === undefined ? (old ?? next) : Math.min(old, next);
    };
    for (const { at, bytes: after } of this.#pieces(either)) {
      const old = before.subarray(0, after.length);
      if (candidates !== NOWHERE) this.#file.pread(this.#offset + at, old);
      after.fill(0);
      const end = Math.min((at + after.length) * 8, this.#blockCount);
      for (let from = at * 8; from < end; ) {
        const run = bitmap.nextRun(from, end - from, end);
        if (run === undefined) break;
        const count = Math.min(run.count, end - run.start);
        setBits(after, run.start - at * 8, count);
        from = run.start + count;
      }
      this.#storeChanged(at, { before: old, after });
    }
  }

  /**
   * Yields the parts of the bitmap in which bits may be set: whole pages, at most `PIECE_BYTES` at a time. The caller
   * reads or fills their bytes.
   */
  *#pieces(candidates: Candidates): Generator<{ at: number; bytes: Uint8Array<ArrayBuffer> }> {
    const piece = new Uint8Array(PIECE_BYTES);
    const pageFrom = (page: number): number | undefined => {
      const from = page * PAGE_BLOCKS;
      const found = from < this.#blockCount ? candidates(from) : undefined;
      return found === undefined || found >= this.#blockCount ? undefined : Math.floor(found / PAGE_BLOCKS);
    };
    for (let page = pageFrom(0); page !== undefined; ) {
      let end = page + 1;
      let next = pageFrom(end);
      while (next === end && (end - page) * PAGE_BYTES < PIECE_BYTES) next = pageFrom(++end);
      const at = page * PAGE_BYTES;
      yield { at, bytes: piece.subarray(0, Math.min(end * PAGE_BYTES, this.sizeBytes) - at) };
      page = next;
    }
  }

  /** Writes only the pages that differ, so that the next sync flushes as few as possible. */
  #storeChanged(at: number, { before, after }: { before: Uint8Array; after: Uint8Array }): void {
    if (Buffer.compare(after, before) === 0) return;
    let from = -1;
    for (let page = 0; page < after.length; page += PAGE_BYTES) {
      const end = Math.min(page + PAGE_BYTES, after.length);
      const isSame = Buffer.compare(after.subarray(page, end), before.subarray(page, end)) === 0;
      if (!isSame && from < 0) from = page;
      if (from >= 0 && (isSame || end === after.length)) {
        this.#file.pwrite(this.#offset + at + from, after.subarray(from, isSame ? page : end));
        from = -1;
      }
    }
  }

  /**
   * Sets the bits of `run` to `value` in the file, and ignores blocks beyond the last one. Only whole bytes can be
   * written, so `has` has to say whether the neighbouring blocks in the first and the last byte are in the set.
   */
  storeRun(run: BlockRun, value: boolean, has: (block: BlockIndex) => boolean): void {
    const first = Math.floor(run.start / 8);
    const last = Math.floor((Math.min(run.start + run.count, this.#blockCount) - 1) / 8);
    if (last < first) return;
    const bytes = new Uint8Array(last - first + 1).fill(value ? 0xff : 0);
    const octet = (index: number): number => {
      let bits = 0;
      const end = Math.min(index * 8 + 8, this.#blockCount);
      for (let block = index * 8; block < end; block++) {
        const inside = block >= run.start && block < run.start + run.count;
        if (inside ? value : has(block)) bits |= 1 << (block & 7);
      }
      return bits;
    };
    bytes[0] = octet(first);
    bytes[bytes.length - 1] = octet(last);
    this.#file.pwrite(this.#offset + first, bytes);
  }
}

/**
 * Adds the blocks whose bits are set in `bytes`, where the first bit is that of block `base`. Returns false if one is
 * beyond the last block.
 */
function addRuns(bitmap: BlockBitmap, base: BlockIndex, bytes: Uint8Array): boolean {
  let start = -1;
  const close = (end: BlockIndex): void => {
    if (start >= 0) bitmap.addRange(start, end - start);
    start = -1;
  };
  // Skip words without bits quickly: a guest waits while the bitmap of a large disk is read.
  const words = new Uint32Array(bytes.buffer, bytes.byteOffset, bytes.length >>> 2);
  for (let index = 0; index < bytes.length; index++) {
    if ((index & 3) === 0 && words[index >>> 2] === 0) {
      close(base + index * 8);
      index += 3;
      continue;
    }
    const byte = bytes[index]!;
    const at = base + index * 8;
    if (byte === 0) close(at);
    else if (byte === 0xff && at + 8 <= bitmap.blockCount) start = start < 0 ? at : start;
    else {
      for (let bit = 0; bit < 8; bit++) {
        if ((byte & (1 << bit)) === 0) close(at + bit);
        else if (at + bit >= bitmap.blockCount) return false;
        else if (start < 0) start = at + bit;
      }
    }
  }
  close(Math.min(base + bytes.length * 8, bitmap.blockCount));
  return true;
}

function setBits(bytes: Uint8Array, from: number, count: number): void {
  const end = from + count;
  for (let bit = from; bit < end; ) {
    if (bit % 8 === 0 && end - bit >= 8) {
      bytes.fill(0xff, bit / 8, Math.floor(end / 8));
      bit = Math.floor(end / 8) * 8;
    } else {
      bytes[bit >>> 3]! |= 1 << (bit & 7);
      bit++;
    }
  }
}
