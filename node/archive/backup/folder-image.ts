/**
 * One disk's image in a backup folder, and the two ways to update it. A new file, `FILE.new`, replaces it in one step.
 * Or the image is patched from `FILE.changes`, which needs less space. An image is patched only if no other path leads
 * to it: not through a symbolic link, not if it has another hard link, and not if it belongs to another user.
 */

import { closeSync, constants, fstatSync, ftruncateSync, lstatSync } from "node:fs";
import { rename, rm } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, byteRangeOf } from "../../../protocol/units.ts";
import { type BlockStore, blocksCovered, blocksTouched } from "../../../storage/blocks/block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { coverClusters } from "../../../storage/blocks/qcow2-layout.ts";
import { openFile } from "../../../storage/files/byte-file.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { NBD_STATE_ZERO } from "../../../storage/nbd/constants.ts";
import { BASE_ALLOCATION, CHANGED_CONTEXT, DAMAGED_CONTEXT } from "../../../storage/nbd/metadata-contexts.ts";
import { sumOf, sumsOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { copyToFile, isCloned } from "../../data/attachment/copy-file.ts";
import { type FileSums, formatOf } from "../../formats/backup/backup-list.ts";
import { Changes, ChangesWriter } from "../../formats/backup/changes-file.ts";
import { openSums, sumFilesOf, temporaryFilesOf } from "../../formats/backup/folder-files.ts";
import {
  createImage,
  holesIn,
  type ImageShape,
  PIECE_BYTES,
  piecesOf,
  readImage,
  type TakeSpace,
  writeSparse,
} from "../../formats/backup/image-blocks.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import type { Scrubbed } from "./folder-scrub.ts";
import { type DoubtedBlock, ImageUpdate, type Piece } from "./image-update.ts";

/** How much one request for the status covers. In a uniform part of the disk, that is nearly NBD's limit of 4 GiB. */
const WINDOW_BYTES = { mixed: 2 ** 30, uniform: 2 ** 32 - 2 ** 22 };
/** Scattered blocks are read so many at a time, because one after the other would each wait for the daemon and the disk. */
const BATCH_PIECES_MAX = 128;

/** The daemon reads so many batches while this process works on the one before. */
const BATCHES_AHEAD = 2;

type Batch = { pieces: readonly ByteRange[] } | { zeroes: ByteRange };
/** `damaged`: the blocks in which the daemon has just found damage that it cannot mend. */
type ReadPieces = { read: Piece[]; damaged: DoubtedBlock[] };
type ReadBatch = ReadPieces | { zeroes: ByteRange };

/**
 * A disk that the daemon serves. `isIncremental`: the daemon marks what has changed since the image's recovery point.
 */
export type ServedDisk = { socketPath: string; exportName: string; isIncremental: boolean };

/** The read of a disk fills in the new backup's checksums, and the blocks in doubt. */
type Found = { sums: SumFile; doubted: DoubtedBlock[] };

/** `scrubbed` is undefined for an image without checksums. `asidePath`, `doubted`: see `ImageUpdate`. */
type Former = { scrubbed: Scrubbed | undefined; asidePath: string; doubted: readonly DoubtedBlock[] };

/** `conflicts`: ranges that differ from the VM, although no write was tracked and no checksum shows damage. */
type Read = { readBytes: number; conflicts: ByteRange[]; changesSha256?: string };

export class FolderImage {
  readonly #path: string;
  readonly #newPath: string;
  readonly #changesPath: string;
  readonly #shape: ImageShape;
  readonly #take: TakeSpace;
  /** Which temporary file holds the new backup until `finish`: `FILE.new` or `FILE.changes`. */
  how: "new" | "changes";
  /** The space that `reserve` has added to the image: the holes that it has filled, and the size before. */
  #reserved: { holes: ByteRange[]; sizeBytes: number } | undefined;

  constructor(
    path: string,
    { sizeBytes, layer, how = "new" }: Omit<ImageShape, "format"> & { how?: FolderImage["how"] },
    take: TakeSpace,
  ) {
    this.#path = path;
    [this.#newPath, this.#changesPath] = temporaryFilesOf(path);
    this.#shape = { format: formatOf(path), sizeBytes, layer };
    this.how = how;
    this.#take = take;
  }

  /** Reads the disk, or only its changes, into a temporary file, and writes the sums of the whole disk to another. */
  async read(
    { socketPath, exportName, isIncremental }: ServedDisk,
    former: Former,
  ): Promise<Read & FileSums> {
    await this.removeTemporary();
    const found = lstatSync(this.#path, { throwIfNoEntry: false });
    const whole = { offset: 0, length: this.#shape.sizeBytes };
    const contexts = [BASE_ALLOCATION, CHANGED_CONTEXT, DAMAGED_CONTEXT];
    const disk = await NbdClient.connect({ unixPath: socketPath }, { exportName, contexts });
    const sums = SumFile.create(sumFilesOf(this.#path)[1], { sizeBytes: whole.length, isZero: true });
    const doubted = [...former.doubted];
    try {
      if (found === undefined || found.size > whole.length) {
        const readBytes = await this.#readNew(disk, whole, { sums, doubted });
        return { readBytes, conflicts: [], ...(await sealed(sums, doubted)) };
      }
      this.how = "changes";
      const marks = isIncremental ? await statusOf(disk, CHANGED_CONTEXT, whole) : [{ ...whole, flags: 1 }];
      const written = marks.filter(({ flags }) => flags !== 0);
      const read = await closing((later) =>
        this.#readChanges(disk, { ...former, doubted, written, sums }, later),
      );
      return { ...read, ...(await sealed(sums, doubted)) };
    } finally {
      disk.destroy();
      await sums.close();
    }
  }

  async #readNew(disk: NbdClient, whole: ByteRange, { sums, doubted }: Found): Promise<number> {
    const image = await createImage(this.#newPath, this.#shape);
    let bytes = 0;
    try {
      for await (const batch of readBatches(disk, [whole])) {
        if ("zeroes" in batch) continue;
        const { read, damaged } = batch;
        doubted.push(...damaged);
        for (const { offset, contents } of read) {
          sums.set(offset / BLOCK_SIZE_BYTES, sumsOf(contents));
          await writeSparse(image, { offset, contents }, this.#take);
          bytes += contents.length;
        }
      }
      if (this.#shape.format === "qcow2") coverClusters(this.#newPath, this.#shape.sizeBytes);
      await image.flush();
    } finally {
      await image.close();
    }
    return bytes;
  }

  /** Keeps only the blocks that differ from the image. So even reading a whole disk needs space only for those. */
  async #readChanges(
    disk: NbdClient,
    {
      scrubbed,
      asidePath,
      doubted,
      written,
      sums,
    }: Omit<Former, "doubted"> & Found & { written: readonly ByteRange[] },
    later: CloseLater,
  ): Promise<Read> {
    const image = later(readImage(this.#path, this.#shape.sizeBytes));
    const changes = later(new ChangesWriter(this.#changesPath, this.#take));
    const known = {
      doubted,
      written,
      damaged: scrubbed?.damaged ?? [],
      former: scrubbed && later(openSums(scrubbed.sums)),
    };
    const update = later(new ImageUpdate({ image, changes, sums, asidePath, take: this.#take }, known));
    let readBytes = 0;
    for await (const batch of readBatches(disk, update.wanted)) {
      if ("zeroes" in batch) {
        await update.takeZeroes(batch.zeroes);
        continue;
      }
      const { read, damaged } = batch;
      doubted.push(...damaged);
      update.doubt(damaged);
      await update.take(read);
      for (const { contents } of read) readBytes += contents.length;
    }
    return { readBytes, conflicts: await update.finish(), changesSha256: await changes.finish() };
  }

  /** If the file system can clone the image, as btrfs and XFS can, patches the clone: that never touches the image. */
  async patchClone(): Promise<void> {
    // Do not clone another user's image: the clone would inherit its permissions.
    if (this.how === "new" || !this.#isOursAlone({ nlink: 1, uid: lstatSync(this.#path).uid })) return;
    if (!(await isCloned(this.#path, this.#newPath))) return;
    await this.#patch(this.#newPath, (image, changes) => changes.applyTo(image));
    this.how = "new";
  }

  /** Allocates the space that the changes need in the image. The image's contents stay the same. */
  async reserve(): Promise<void> {
    if (this.how === "new") return;
    if (!this.#isOursAlone(lstatSync(this.#path))) await this.#replaceByCopy();
    const reserved = { holes: [] as ByteRange[], sizeBytes: lstatSync(this.#path).size };
    this.#reserved = reserved;
    await this.#patch(this.#path, async (image, changes) => {
      for await (const hole of holesIn(image, changes.dataRanges)) {
        this.#take(hole.length);
        reserved.holes.push(hole);
        await image.write(hole.offset, Buffer.alloc(hole.length));
      }
      await image.flush();
    });
  }

  /** Undoes `reserve`. */
  async release(): Promise<void> {
    const reserved = this.#reserved;
    if (reserved === undefined) return;
    await this.#withFile(this.#path, async (fd, path, later) => {
      ftruncateSync(fd, reserved.sizeBytes);
      const image = later(FileBlockStore.open(path));
      for (const { offset, length } of reserved.holes)
        if (offset < image.sizeBytes) await image.trim(offset, Math.min(length, image.sizeBytes - offset));
      await image.flush();
    });
  }

  /** Updates the image to the next backup. Call `reserve` first. May be repeated after an interruption. */
  async finish(): Promise<void> {
    if (this.how === "changes") await this.#patch(this.#path, (image, changes) => changes.applyTo(image));
    else if (isPresent(this.#newPath)) await rename(this.#newPath, this.#path);
  }

  async removeTemporary(): Promise<void> {
    for (const path of [this.#newPath, this.#changesPath, sumFilesOf(this.#path)[1]])
      await rm(path, { force: true });
  }

  /**
   * Whether the file is ours and has no other hard link. Some file systems give all files one owner, so compare with a
   * file that this process has created there.
   */
  #isOursAlone({ nlink, uid }: { nlink: number; uid: number }): boolean {
    return nlink === 1 && uid === lstatSync(this.#changesPath).uid;
  }

  /** Replaces the image with a copy of itself, so that other links to the old file do not see our changes. */
  async #replaceByCopy(): Promise<void> {
    await rm(this.#newPath, { force: true });
    await copyToFile(this.#path, this.#newPath, { mayClone: false, take: this.#take });
    await rename(this.#newPath, this.#path);
  }

  #patch(file: string, work: (image: BlockStore, changes: Changes) => Promise<void>): Promise<void> {
    const { format, sizeBytes, layer } = this.#shape;
    return this.#withFile(file, async (fd, path, later) => {
      const changes = later(new Changes(this.#changesPath));
      if (format === "raw") ftruncateSync(fd, sizeBytes);
      const image = later(
        format === "raw"
          ? FileBlockStore.open(path, { sizeBytes })
          : Qcow2FileStore.open(path, { sizeBytes, layer }),
      );
      await work(image, changes);
      if (format === "qcow2") coverClusters(path, sizeBytes);
      await image.flush();
    });
  }

  /** Checks the image and runs `work`. Its path leads to the checked file, even if the folder changes meanwhile. */
  async #withFile(
    file: string,
    work: (fd: number, path: string, later: CloseLater) => Promise<void>,
  ): Promise<void> {
    const fd = openFile(file, constants.O_RDWR | constants.O_NOFOLLOW | constants.O_NONBLOCK);
    try {
      if (!this.#isOursAlone(fstatSync(fd)))
        throw new Error(`${file} was replaced or hard-linked by another program during the backup`);
      await closing((later) => work(fd, `/proc/self/fd/${fd}`, later));
    } finally {
      closeSync(fd);
    }
  }
}

/** Seals the sums of the new backup, and notes the blocks of which it has the doubted version. */
async function sealed(
  sums: SumFile,
  doubts: readonly DoubtedBlock[],
): Promise<Pick<FileSums, "seal" | "doubted">> {
  const copied = doubts.filter(
    ({ offset, liveSum }) => offset < sums.sizeBytes && sums.get(blocksTouched(offset, 1))[0] === liveSum,
  );
  const doubted = [...new Set(copied.map(({ offset }) => offset))].sort((a, b) => a - b);
  return { seal: await sums.seal(), ...(doubted.length > 0 && { doubted }) };
}

/** Splits ranges into parts that are all zeroes, and batches of pieces to read together. Keeps their order. */
async function* batchesOf(disk: NbdClient, ranges: readonly ByteRange[]): AsyncGenerator<Batch> {
  let [pieces, bytes]: [ByteRange[], number] = [[], 0];
  for (const range of ranges) {
    for (const part of await allocationOf(disk, range)) {
      for (const piece of part.isZero ? [part] : piecesOf(part)) {
        const spanBytes = piece.offset - (pieces[0] ?? piece).offset;
        const fits =
          pieces.length < BATCH_PIECES_MAX &&
          bytes + piece.length <= PIECE_BYTES &&
          spanBytes < WINDOW_BYTES.mixed;
        if (pieces.length > 0 && (part.isZero || !fits)) {
          yield { pieces };
          [pieces, bytes] = [[], 0];
        }
        if (part.isZero) yield { zeroes: piece };
        else {
          pieces.push(piece);
          bytes += piece.length;
        }
      }
    }
  }
  if (pieces.length > 0) yield { pieces };
}

/** Reads the ranges, and keeps their order. */
async function* readBatches(disk: NbdClient, ranges: readonly ByteRange[]): AsyncGenerator<ReadBatch> {
  const ahead: Promise<ReadBatch>[] = [];
  for await (const batch of batchesOf(disk, ranges)) {
    const reading = "zeroes" in batch ? Promise.resolve(batch) : readPieces(disk, batch.pieces);
    // Ignore the error here: it is thrown when the batch has its turn.
    reading.catch(() => undefined);
    ahead.push(reading);
    if (ahead.length > BATCHES_AHEAD) yield ahead.shift()!;
  }
  yield* ahead;
}

/** Reads pieces of whole blocks at once. */
async function readPieces(disk: NbdClient, pieces: readonly ByteRange[]): Promise<ReadPieces> {
  const read = await Promise.all(
    pieces.map(async ({ offset, length }) => ({ offset, contents: await disk.read(offset, length) })),
  );
  const [first, last] = [pieces[0]!, pieces.at(-1)!];
  const span = { offset: first.offset, length: last.offset + last.length - first.offset };
  const damaged: DoubtedBlock[] = [];
  for (const part of await statusOf(disk, DAMAGED_CONTEXT, span)) {
    const end = part.offset + part.length;
    for (let { offset } = part; part.flags !== 0 && offset < end; offset += BLOCK_SIZE_BYTES) {
      const piece = read.findLast((each) => each.offset <= offset)!;
      const block = piece.contents.subarray(offset - piece.offset).subarray(0, BLOCK_SIZE_BYTES);
      // Another program may have read a block between the pieces.
      if (block.length > 0) damaged.push({ offset, liveSum: sumOf(block), otherSum: part.flags });
    }
  }
  return { read, damaged };
}

async function statusOf(
  disk: NbdClient,
  context: string,
  { offset, length }: ByteRange,
): Promise<(ByteRange & { flags: number })[]> {
  const parts: (ByteRange & { flags: number })[] = [];
  let windowBytes = WINDOW_BYTES.mixed;
  for (let at = offset, end = offset + length; at < end; ) {
    const answer = await disk.blockStatus(at, Math.min(windowBytes, end - at));
    // A daemon of 0.6.0 that has not been restarted yet lacks `DAMAGED_CONTEXT`.
    const extents = answer.get(context) ?? [{ length: end - at, flags: 0 }];
    windowBytes = extents.length === 1 ? WINDOW_BYTES.uniform : WINDOW_BYTES.mixed;
    for (const extent of extents) {
      parts.push({ offset: at, length: extent.length, flags: extent.flags });
      at += extent.length;
    }
  }
  return parts;
}

/** Splits whole blocks into data and zeroes. A short range counts as data: reading it costs less than asking. */
async function allocationOf(disk: NbdClient, range: ByteRange): Promise<(ByteRange & { isZero: boolean })[]> {
  if (range.length <= PIECE_BYTES) return [{ ...range, isZero: false }];
  const parts: (ByteRange & { isZero: boolean })[] = [];
  const end = range.offset + range.length;
  let at = range.offset;
  for (const { offset, length, flags } of await statusOf(disk, BASE_ALLOCATION, range)) {
    const zeroes = byteRangeOf(blocksCovered(offset, length, end), end);
    if ((flags & NBD_STATE_ZERO) === 0 || zeroes.length <= 0) continue;
    parts.push({ offset: at, length: zeroes.offset - at, isZero: false }, { ...zeroes, isZero: true });
    at = zeroes.offset + zeroes.length;
  }
  return [...parts, { offset: at, length: end - at, isZero: false }];
}
