/**
 * Reads a file or device past the page cache, and computes the sums of its blocks. A cached page would hide damage on the
 * disk. Holes are not read, and what lies beyond a file's end counts as a hole.
 */

import { closeSync, constants, fstatSync, read, readSync } from "node:fs";
import { promisify } from "node:util";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, blockCountOf } from "../../protocol/units.ts";
import { isUnreadable, storageErrorOf } from "../errors.ts";
import { alignedBuffer } from "../files/aligned-buffer.ts";
import { openFile } from "../files/byte-file.ts";
import { type DiskThreads, threadsOf } from "../files/disk-threads.ts";
import { linuxCalls } from "../files/linux.ts";
import { SUM_UNKNOWN, sumsOf } from "./block-sum.ts";

const PIECE_BLOCKS = 512;
const SHORT_HOLE_BLOCKS = 64;
/** The disk reads this many pieces while the caller works on another. */
const READS_AHEAD = 2;

const readLater = promisify(read);

/** `sums` is undefined for a hole, which may be very long. A block that cannot be read has `SUM_UNKNOWN`. */
export type FoundSums = BlockRun & { sums: Uint32Array | undefined };

export class SumReader {
  /** -1 once closed, because the number may be another file's by then. */
  #fd: number;
  readonly #threads: DiskThreads;
  readonly #isFile: boolean;
  readonly #isDirect: boolean;
  readonly #sizeBytes: number;
  readonly #buffers: Uint8Array[] = [];
  readonly #block = alignedBuffer(BLOCK_SIZE_BYTES);

  /** `sizeBytes` is the disk's size. Throws `STORAGE_NOT_FOUND`. */
  constructor(path: string, { sizeBytes }: { sizeBytes: number }) {
    const direct = openDirect(path, this.#block);
    this.#fd = direct ?? openFile(path, "r");
    const facts = fstatSync(this.#fd);
    this.#threads = threadsOf(facts);
    this.#isFile = facts.isFile();
    this.#isDirect = direct !== undefined;
    this.#sizeBytes = sizeBytes;
  }

  /** Yields the run's checksums in pieces, in order and without gaps. To limit the rate, wait between pieces. */
  async *read(run: BlockRun): AsyncGenerator<FoundSums> {
    const ahead: Promise<FoundSums>[] = [];
    try {
      for await (const { isHole, ...piece } of this.#pieces(run)) {
        const found = isHole ? Promise.resolve({ ...piece, sums: undefined }) : this.#readPiece(piece);
        // Avoid an unhandled rejection: the error is thrown later, when this piece is awaited.
        found.catch(() => {});
        ahead.push(found);
        if (ahead.length > READS_AHEAD) yield await ahead.shift()!;
      }
      while (ahead.length > 0) yield await ahead.shift()!;
    } finally {
      await Promise.allSettled(ahead);
    }
  }

  /** Returns one block's checksum. Reads synchronously, so that no write of this process can interfere. */
  sumNow(block: BlockIndex): number {
    try {
      const bytes = readSync(this.#fd, this.#block, 0, BLOCK_SIZE_BYTES, block * BLOCK_SIZE_BYTES);
      return this.#sumsOf(block, this.#block, bytes)[0]!;
    } catch (error) {
      if (isUnreadable(error)) return SUM_UNKNOWN;
      throw storageErrorOf(error, "read");
    }
  }

  /** Returns one block's bytes. */
  async contentsOf(block: BlockIndex): Promise<Buffer> {
    const buffer = alignedBuffer(BLOCK_SIZE_BYTES);
    return Buffer.from(buffer.fill(0, await this.#fill(block * BLOCK_SIZE_BYTES, buffer)));
  }

  /** Call this once, after all reads have ended. */
  close(): void {
    if (this.#fd !== -1) closeSync(this.#fd);
    this.#fd = -1;
  }

  async *#pieces(run: BlockRun): AsyncGenerator<BlockRun & { isHole: boolean }> {
    const calls = this.#isFile ? linuxCalls() : undefined;
    const end = run.start + run.count;
    for (let start = run.start; start < end; ) {
      const offset = start * BLOCK_SIZE_BYTES;
      const dataAt =
        calls === undefined ? offset : ((await calls.seekDataLater(this.#fd, offset)) ?? Infinity);
      const data = Math.min(end, Math.floor(dataAt / BLOCK_SIZE_BYTES));
      if (data > start) yield { start, count: data - start, isHole: true };
      if (data === end) return;
      const holeAt = calls === undefined ? Infinity : await calls.seekHoleLater(this.#fd, dataAt);
      // Read short holes along with their neighbours, which costs less than a search for each.
      const stop = Math.min(
        end,
        Math.max(data + SHORT_HOLE_BLOCKS, blockCountOf(Math.min(holeAt, this.#sizeBytes))),
      );
      for (start = data; start < stop; start = Math.min(stop, start + PIECE_BLOCKS))
        yield { start, count: Math.min(PIECE_BLOCKS, stop - start), isHole: false };
    }
  }

  async #readPiece({ start, count }: BlockRun): Promise<FoundSums> {
    const buffer = this.#buffers.pop() ?? alignedBuffer(PIECE_BLOCKS * BLOCK_SIZE_BYTES);
    try {
      return {
        start,
        count,
        sums: await this.#readSums(start, buffer.subarray(0, count * BLOCK_SIZE_BYTES)),
      };
    } finally {
      this.#buffers.push(buffer);
    }
  }

  async #readSums(start: BlockIndex, target: Uint8Array): Promise<Uint32Array> {
    try {
      return this.#sumsOf(
        start,
        target,
        await this.#threads.bulk(() => this.#fill(start * BLOCK_SIZE_BYTES, target)),
      );
    } catch (error) {
      if (!isUnreadable(error)) throw storageErrorOf(error, "read");
    }
    const sums = new Uint32Array(target.length / BLOCK_SIZE_BYTES).fill(SUM_UNKNOWN);
    if (sums.length === 1) return sums;
    for (let index = 0; index < sums.length; index++)
      sums.set(await this.#readSums(start + index, target.subarray(0, BLOCK_SIZE_BYTES)), index);
    return sums;
  }

  /** Reads into `target`, and returns the number of bytes read. */
  async #fill(offset: number, target: Uint8Array): Promise<number> {
    const { length } = target;
    const cache = this.#isDirect ? undefined : linuxCalls();
    await cache?.dropCachedLater(this.#fd, { offset, length });
    let done = 0;
    while (done < length && done % BLOCK_SIZE_BYTES === 0) {
      const { bytesRead } = await readLater(this.#fd, target, done, length - done, offset + done);
      if (bytesRead === 0) break;
      done += bytesRead;
    }
    await cache?.dropCachedLater(this.#fd, { offset, length });
    return done;
  }

  #sumsOf(start: BlockIndex, blocks: Uint8Array, bytesRead: number): Uint32Array {
    return sumsOf(blocks.fill(0, Math.min(bytesRead, this.#sizeBytes - start * BLOCK_SIZE_BYTES)));
  }
}

/** Opens the file with O_DIRECT; undefined if it cannot be read that way. */
function openDirect(path: string, block: Uint8Array): number | undefined {
  if (linuxCalls() === undefined) return undefined;
  let fd: number | undefined;
  try {
    fd = openFile(path, constants.O_RDONLY | constants.O_DIRECT);
    readSync(fd, block, 0, block.length, 0);
    return fd;
  } catch {
    if (fd !== undefined) closeSync(fd);
    return undefined;
  }
}
