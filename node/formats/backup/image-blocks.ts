/** Reads, compares and writes disk images piece by piece, skipping their holes. */

import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { zeroParts } from "../../../storage/blocks/zero-parts.ts";

export const PIECE_BYTES = 4 << 20;
/** A store is asked for its holes in ranges of this size, which bounds the length of the answer. */
const WINDOW_BYTES = 256 << 20;
const NEARBY_BYTES = 4 * PIECE_BYTES;

/** An image's format and size. `layer`: the file name of the base image that a qcow2 image may name. */
export type ImageShape = { format: "raw" | "qcow2"; sizeBytes: number; layer?: string | undefined };

/** Called before `bytes` are written. Throws if they do not fit. */
export type TakeSpace = (bytes: number) => void;

/** Opens an image of either format for reading. Beyond the file's end it reads as zeroes. */
export function readImage(path: string, sizeBytes: number): BlockStore {
  return Qcow2FileStore.open(path, { sizeBytes, readOnly: true });
}

/** Creates an empty image. A qcow2 file grows as it is written: see `coverClusters`. */
export async function createImage(
  path: string,
  { format, sizeBytes, layer }: ImageShape,
): Promise<BlockStore> {
  if (format === "raw") return FileBlockStore.create(path, { sizeBytes });
  await FileBlockStore.create(path, { sizeBytes: 0 }).close();
  return Qcow2FileStore.open(path, { sizeBytes, layer });
}

export function* piecesOf({ offset, length }: ByteRange): Generator<ByteRange> {
  for (let at = 0; at < length; at += PIECE_BYTES)
    yield { offset: offset + at, length: Math.min(PIECE_BYTES, length - at) };
}

/** Returns the parts of the range that are not known to be zero, in pieces. */
export async function* dataPieces(
  store: BlockStore,
  range: ByteRange = { offset: 0, length: store.sizeBytes },
): AsyncGenerator<ByteRange> {
  const end = range.offset + range.length;
  for (let offset = range.offset; offset < end; offset += WINDOW_BYTES) {
    const length = Math.min(WINDOW_BYTES, end - offset);
    for (const extent of (await store.extents(offset, length)) ?? [{ offset, length, zero: false }])
      if (!extent.zero) yield* piecesOf(extent);
  }
}

/** Returns the parts of ascending pieces that are known to be zero. Asks the store once for pieces that are close. */
export async function* holesIn(store: BlockStore, pieces: readonly ByteRange[]): AsyncGenerator<ByteRange> {
  let [holes, knownEnd]: [ByteRange[], number] = [[], 0];
  for (const { offset, length } of pieces) {
    if (offset + length > knownEnd) {
      knownEnd = Math.min(store.sizeBytes, offset + NEARBY_BYTES);
      holes = (await store.extents(offset, knownEnd - offset))?.filter(({ zero }) => zero) ?? [];
    }
    for (const hole of holes) {
      const [from, to] = [
        Math.max(offset, hole.offset),
        Math.min(offset + length, hole.offset + hole.length),
      ];
      if (from < to) yield { offset: from, length: to - from };
    }
  }
}

export async function contentsOf(store: BlockStore, { offset, length }: ByteRange): Promise<Buffer> {
  const contents = Buffer.allocUnsafe(length);
  await store.read(offset, contents, "bulk");
  return contents;
}

/** Compares two buffers of one length block by block. Returns the parts that differ. */
export function differingParts(one: Uint8Array, other: Uint8Array): { from: number; to: number }[] {
  const parts: { from: number; to: number }[] = [];
  for (let from = 0; from < one.length; from += BLOCK_SIZE_BYTES) {
    const to = Math.min(from + BLOCK_SIZE_BYTES, one.length);
    if (Buffer.compare(one.subarray(from, to), other.subarray(from, to)) === 0) continue;
    const last = parts.at(-1);
    if (last?.to === from) last.to = to;
    else parts.push({ from, to });
  }
  return parts;
}

/** Writes to a part of an image that is still empty, so that zeroes stay holes. */
export async function writeSparse(
  image: BlockStore,
  { offset, contents }: { offset: number; contents: Uint8Array },
  take: TakeSpace,
): Promise<void> {
  for (const { from, to, isZero } of zeroParts(contents)) {
    if (isZero) continue;
    take(to - from);
    await image.write(offset + from, contents.subarray(from, to));
  }
}
