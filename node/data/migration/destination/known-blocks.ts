/**
 * Finds blocks on this host's disks by their digests. A table says where a block with a certain digest may be. The
 * block is then read and its digest is checked, so the disks may change meanwhile. If the table is full, new blocks
 * replace older ones in it.
 */

import { type FileHandle, open } from "node:fs/promises";
import { setImmediate } from "node:timers/promises";
import { DIGEST_SIZE_BYTES } from "../../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { digestOf, isZero } from "../../../../storage/blocks/digests.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import { DigestTable } from "../digest-table.ts";

const PIECE_BYTES = 1 << 20;
/** The blocks of all disks are numbered in one sequence that begins with 1. Such a number is a block's "place". */
const PLACE_MAX = 2 ** 32 - 1;

type Disk = { file: FileHandle; first: number; blockCount: number };

export class KnownBlocks {
  /** For each digest, the place of the block that has it. */
  readonly #table = new DigestTable();
  readonly #disks: Disk[] = [];
  #places = 1;
  #isClosed = false;

  /**
   * Opens a disk, whose blocks are added to the table later. Returns undefined if the disk cannot be read, or if
   * there are too many blocks.
   */
  async open(path: string): Promise<Disk | undefined> {
    // Known blocks only save traffic.
    const file = await open(path, "r").catch(() => undefined);
    if (file === undefined) return undefined;
    const blockCount = blockCountOf(sizeOfPath(path));
    if (this.#isClosed || this.#places + blockCount > PLACE_MAX) {
      await file.close();
      return undefined;
    }
    const disk = { file, first: this.#places, blockCount };
    this.#places += blockCount;
    this.#disks.push(disk);
    return disk;
  }

  /** Reads a whole disk and adds its blocks to the table. Other work goes on meanwhile. */
  async learn(disk: Disk): Promise<void> {
    const piece = Buffer.allocUnsafeSlow(PIECE_BYTES);
    for (let at = 0; at < disk.blockCount && !this.#isClosed; at += PIECE_BYTES / BLOCK_SIZE_BYTES) {
      const { bytesRead } = await disk.file.read(piece, 0, piece.length, at * BLOCK_SIZE_BYTES);
      if (isZero(piece.subarray(0, bytesRead))) continue;
      for (let from = 0; from + BLOCK_SIZE_BYTES <= bytesRead; from += BLOCK_SIZE_BYTES) {
        const block = piece.subarray(from, from + BLOCK_SIZE_BYTES);
        if (!isZero(block)) this.add(digestOf(block), disk, at + from / BLOCK_SIZE_BYTES);
      }
      await setImmediate();
    }
  }

  /**
   * Notes in the table that this block of the disk has this digest. The block may change later, so `find` checks it
   * again.
   */
  add(digest: Uint8Array, disk: Disk, block: number): void {
    this.#table.set(digest, disk.first + block);
  }

  /** Returns for each digest the block that has it, or undefined. Adjacent blocks are read together. */
  async find(digests: Uint8Array): Promise<(Uint8Array | undefined)[]> {
    const count = digests.length / DIGEST_SIZE_BYTES;
    const each = Array.from({ length: count }, (_, index) =>
      digests.subarray(index * DIGEST_SIZE_BYTES, (index + 1) * DIGEST_SIZE_BYTES),
    );
    const places = each.map((digest) => this.#table.get(digest));
    const found: (Uint8Array | undefined)[] = [];
    for (let first = 0; first < count; first = found.length) {
      const place = places[first]!;
      let end = first + 1;
      while (place !== 0 && end < count && places[end] === place + end - first) end += 1;
      const blocks = place === 0 ? undefined : await this.#read(place, end - first);
      for (let index = first; index < end; index++) {
        const from = (index - first) * BLOCK_SIZE_BYTES;
        const block = blocks?.subarray(from, from + BLOCK_SIZE_BYTES);
        const isRight =
          block?.length === BLOCK_SIZE_BYTES && Buffer.compare(digestOf(block), each[index]!) === 0;
        found.push(isRight ? block : undefined);
      }
    }
    return found;
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    await Promise.all(this.#disks.splice(0).map(({ file }) => file.close().catch(() => undefined)));
  }

  async #read(place: number, count: number): Promise<Buffer | undefined> {
    const disk = this.#disks.find(({ first, blockCount }) => place >= first && place < first + blockCount);
    if (disk === undefined) return undefined;
    const blocks = Buffer.allocUnsafeSlow(count * BLOCK_SIZE_BYTES);
    const offset = (place - disk.first) * BLOCK_SIZE_BYTES;
    const read = await disk.file.read(blocks, 0, blocks.length, offset).catch(() => undefined);
    return read && blocks.subarray(0, read.bytesRead);
  }
}
