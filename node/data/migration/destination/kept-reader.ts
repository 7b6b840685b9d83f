/**
 * Reads and decrypts a file of kept memory in pieces, always one piece ahead. It bypasses the page cache where it can: each page is
 * read once, and the arriving guest needs the host's memory.
 */

import { constants, type FileHandle, open } from "node:fs/promises";
import { TAGS_PER_MESSAGE_MAX } from "../../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES as PAGE_BYTES } from "../../../../protocol/units.ts";
import { DirectReader } from "../../../../storage/blocks/direct-reader.ts";
import { alignedBuffer } from "../../../../storage/files/aligned-buffer.ts";
import { linuxCalls } from "../../../../storage/files/linux.ts";
import type { KeptFile } from "../../domains/copies/kept-memory.ts";
import { decrypt } from "../../domains/copies/memory-cipher.ts";

/** `count` pages, from the page with the number `first` on. The file has ended if `count` is 0. */
export type KeptPiece = { first: number; count: number; bytes: Uint8Array };

const PIECE_BYTES = TAGS_PER_MESSAGE_MAX * PAGE_BYTES;

export class KeptReader {
  readonly #file: FileHandle;
  readonly #key: Uint8Array;
  /** The caller has one of them, while the other is being filled. */
  readonly #buffers = [alignedBuffer(PIECE_BYTES), alignedBuffer(PIECE_BYTES)];
  #ahead: Promise<KeptPiece> | undefined;

  private constructor(file: FileHandle, key: Uint8Array) {
    this.#file = file;
    this.#key = key;
  }

  static async open({ path, key }: KeptFile): Promise<KeptReader> {
    // Ignore the error: this only finds out whether the file system allows direct I/O.
    const direct = await DirectReader.open(path, { mayBeShort: true }).catch(() => undefined);
    await direct?.close();
    return new KeptReader(await open(path, constants.O_RDONLY | (direct ? constants.O_DIRECT : 0)), key);
  }

  /**
   * Returns the next piece, which is valid until the next call. Pages before `wanted` are skipped, unless their read has
   * begun. Call it one at a time.
   */
  async next(wanted: number): Promise<KeptPiece> {
    const piece = await (this.#ahead ?? this.#read(wanted));
    this.#ahead = this.#read(Math.max(wanted, piece.first + piece.count));
    // Avoids an unhandled rejection. The next call throws the error.
    this.#ahead.catch(() => undefined);
    decrypt(this.#key, piece.first * PAGE_BYTES, piece.bytes.subarray(0, piece.count * PAGE_BYTES));
    return piece;
  }

  /** Returns the first page from `number` on that may hold data; undefined if there is none. */
  async dataFrom(number: number): Promise<number | undefined> {
    const calls = linuxCalls();
    if (calls === undefined) return number;
    const offset = await calls.seekDataLater(this.#file.fd, number * PAGE_BYTES);
    return offset === undefined ? undefined : Math.floor(offset / PAGE_BYTES);
  }

  /** Frees the buffers without a garbage collection, as soon as the kernel no longer writes to them. */
  async close(): Promise<void> {
    await this.#ahead?.catch(() => undefined);
    for (const { buffer } of this.#buffers) buffer.transfer(0);
    await this.#file.close();
  }

  async #read(first: number): Promise<KeptPiece> {
    const bytes = this.#buffers.reverse()[0]!;
    const { bytesRead } = await this.#file.read(bytes, 0, bytes.length, first * PAGE_BYTES);
    return { first, count: Math.floor(bytesRead / PAGE_BYTES), bytes };
  }
}
