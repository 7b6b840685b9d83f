/**
 * Compares what a backup reads from the VM with the folder's image, and writes the differences to a changes file. Besides
 * the blocks that the guest wrote, it asks for those that are damaged in the image, and those that have no checksum.
 */

import { rmSync } from "node:fs";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, byteRangeOf } from "../../../protocol/units.ts";
import { type BlockStore, blocksTouched } from "../../../storage/blocks/block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import { sumOf, sumsOf } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { PAGE_BYTES } from "../../../storage/sums/sum-page.ts";
import { ChangesWriter } from "../../formats/backup/changes-file.ts";
import {
  contentsOf,
  dataPieces,
  differingParts,
  piecesOf,
  type TakeSpace,
} from "../../formats/backup/image-blocks.ts";

type Parts = {
  image: BlockStore;
  changes: ChangesWriter;
  /** The checksums of the new backup. Initially they describe an empty disk. */
  sums: SumFile;
  /** The file that saves image blocks which differ from the VM although no write was tracked. */
  asidePath: string;
  take: TakeSpace;
};

export type Piece = { offset: number; contents: Uint8Array };

/** A block in an open conflict, with the checksums of the VM's version and of the other one. */
export type DoubtedBlock = { offset: number; liveSum: number; otherSum: number };

/** `written`: what the guest wrote since the image's recovery point. `former`: the image's sums. */
type Known = {
  doubted: readonly DoubtedBlock[];
  written: readonly ByteRange[];
  damaged: readonly ByteRange[];
  former: SumFile | undefined;
};

export class ImageUpdate {
  readonly #parts: Parts;
  readonly #written: BlockBitmap;
  readonly #damaged: BlockBitmap;
  readonly #conflicts: BlockBitmap;
  readonly #doubted = new Map<BlockIndex, DoubtedBlock[]>();
  /** The blocks in doubt that keep the image's version, with their sums. */
  readonly #spared = new Map<BlockIndex, number>();
  #aside: ChangesWriter | undefined;
  /** The ranges that the caller has to pass to `take` or `takeZeroes`, in their order and in whole blocks. */
  readonly wanted: ByteRange[];

  constructor(parts: Parts, { doubted, written, damaged, former }: Known) {
    this.doubt(doubted);
    this.#parts = parts;
    this.#written = this.#blocksOf(written);
    this.#damaged = this.#blocksOf(damaged);
    this.#conflicts = this.#blocksOf([]);
    this.#copySums(former);
    const wanted = this.#written.clone();
    wanted.union(this.#damaged);
    wanted.union(parts.sums.unknown);
    this.wanted = this.#rangesOf(wanted);
  }

  /** Adds blocks in doubt. Call this before `take` gets them. */
  doubt(blocks: readonly DoubtedBlock[]): void {
    for (const doubted of blocks) {
      const block = doubted.offset / BLOCK_SIZE_BYTES;
      this.#doubted.set(block, [...(this.#doubted.get(block) ?? []), doubted]);
    }
  }

  /** Compares pieces read from the VM with the image, and records the differences. */
  async take(pieces: readonly Piece[]): Promise<void> {
    const present = await Promise.all(
      pieces.map(({ offset, contents: { length } }) =>
        contentsOf(this.#parts.image, { offset, length }).catch(() => undefined),
      ),
    );
    for (const [index, piece] of pieces.entries()) this.#compare(piece, present[index]);
  }

  #compare({ offset, contents }: Piece, present: Uint8Array | undefined): void {
    const { changes, sums } = this.#parts;
    const run = blocksTouched(offset, contents.length);
    const [before, after] = [sums.get(run), sumsOf(contents)];
    sums.set(run.start, after);
    // If the image has an unreadable sector here, replace the whole piece.
    if (present === undefined) {
      changes.add(offset, contents);
      return;
    }
    this.#spareDoubted(run.start, { contents, sums: after }, present);
    const differing = differingParts(contents, present);
    for (const { from, to } of differing) {
      for (let index = from / BLOCK_SIZE_BYTES; index * BLOCK_SIZE_BYTES < to; index++)
        if (!this.#written.has(run.start + index) && before[index] !== after[index])
          this.#keepAside(
            run.start + index,
            present.subarray(index * BLOCK_SIZE_BYTES).subarray(0, BLOCK_SIZE_BYTES),
          );
    }
    // The page cache may still have the right contents of a block that is damaged on the disk.
    if (runsIn(this.#damaged, run).length > 0) changes.add(offset, contents);
    else for (const { from, to } of differing) changes.add(offset + from, contents.subarray(from, to));
  }

  /** Like `take`, for a range that is all zeroes in the VM. */
  async takeZeroes(range: ByteRange): Promise<void> {
    const { image, sums } = this.#parts;
    let done = range.offset;
    for await (const { offset, length } of dataPieces(image, range)) {
      // The folder's file system may have smaller blocks than ours.
      const blocks = byteRangeOf(blocksTouched(offset, length), image.sizeBytes);
      const [from, to] = [Math.max(done, blocks.offset), blocks.offset + blocks.length];
      for (const piece of piecesOf({ offset: from, length: to - from }))
        await this.take([{ offset: piece.offset, contents: Buffer.alloc(piece.length) }]);
      done = to;
    }
    sums.setZero(blocksTouched(range.offset, range.length));
  }

  /** Makes the blocks that were kept aside durable, and returns their ranges. */
  async finish(): Promise<ByteRange[]> {
    for (const [block, sum] of this.#spared) this.#parts.sums.set(block, Uint32Array.of(sum));
    await this.#aside?.finish();
    return this.#rangesOf(this.#conflicts);
  }

  close(): void {
    this.#aside?.close();
  }

  /** Where the VM has the doubted version of a block and the image has the other one, puts the image's into `read`. */
  #spareDoubted(
    start: BlockIndex,
    read: { contents: Uint8Array; sums: Uint32Array },
    image: Uint8Array,
  ): void {
    if (this.#doubted.size === 0) return;
    for (const [index, sum] of read.sums.entries()) {
      const doubts = this.#doubted.get(start + index)?.filter(({ liveSum }) => liveSum === sum) ?? [];
      const kept = image.subarray(index * BLOCK_SIZE_BYTES, (index + 1) * BLOCK_SIZE_BYTES);
      if (!doubts.some(({ otherSum }) => otherSum === sumOf(kept))) continue;
      read.contents.set(kept, index * BLOCK_SIZE_BYTES);
      this.#spared.set(start + index, sumOf(kept));
    }
  }

  #keepAside(block: number, contents: Uint8Array): void {
    const { asidePath, take } = this.#parts;
    // An earlier attempt of this backup may have left the file.
    if (this.#aside === undefined) rmSync(asidePath, { force: true });
    this.#aside ??= new ChangesWriter(asidePath, take);
    this.#aside.add(block * BLOCK_SIZE_BYTES, contents);
    this.#conflicts.add(block);
  }

  #copySums(former: SumFile | undefined): void {
    const { sums, take } = this.#parts;
    const common = { start: 0, count: Math.min(former?.blockCount ?? Infinity, sums.blockCount) };
    for (const run of former?.storedIn(common) ?? []) {
      take(PAGE_BYTES);
      sums.set(run.start, former!.get(run));
    }
    sums.forget(former?.unknown ?? common);
  }

  #blocksOf(ranges: readonly ByteRange[]): BlockBitmap {
    const blocks = new BlockBitmap(this.#parts.sums.blockCount);
    for (const { offset, length } of ranges) {
      const { start, count } = blocksTouched(offset, length);
      if (start < blocks.blockCount) blocks.addRange(start, Math.min(count, blocks.blockCount - start));
    }
    return blocks;
  }

  #rangesOf(blocks: BlockBitmap): ByteRange[] {
    return [...blocks.runs()].map((run) => byteRangeOf(run, this.#parts.sums.sizeBytes));
  }
}
