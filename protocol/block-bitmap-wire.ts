/**
 * The form in which a block bitmap (a set of blocks of one disk) is sent and stored. Every set has exactly one
 * encoding; the decoder refuses any other.
 *
 * The set is divided into chunks of 32,768 blocks. The encoding is a list of segments in ascending order, which
 * describe the chunks that are not empty. A segment begins with a varint: the number of empty chunks before it, times
 * 4, plus the kind of the segment. The kind says what follows:
 *
 *    kind 0     full chunks: a varint, their number less one. Adjacent full chunks are always one segment.
 *    kind 1     one chunk as runs of blocks: a varint, the number of runs less one; then two varints for each run, the
 *               number of blocks between the last run and this one (less one, except for the first run), and the length
 *               of this run less one
 *    kind 2     one chunk as it is, one bit per block, lowest block in the lowest bit of the first byte; used only if
 *               that is shorter than the runs
 */

import { countBits, nextSetBit } from "./bit-words.ts";
import { ByteReader, ByteWriter, badField } from "./bytes.ts";
import { ChunkBits } from "./chunk-bits.ts";

/** Blocks in one chunk of a bitmap. A chunk covers 128 MiB of a disk, and its bits take 4 KiB. */
export const CHUNK_BLOCKS = 32_768;

/**
 * The contents of one chunk that is not empty: `"full"`, or its bits if only some of its blocks are in the set. Bits
 * beyond the disk's last block are never set.
 */
export type Chunk = "full" | ChunkBits;

/** `count` adjacent chunks from `index` with the same contents; `count` is above 1 only for full chunks. */
export type PlacedChunks = { readonly index: number; readonly count: number; readonly chunk: Chunk };

const KIND = { full: 0, runs: 1, raw: 2 } as const;

const FIELD = "bitmap";

export function chunkCountOf(blockCount: number): number {
  return Math.ceil(blockCount / CHUNK_BLOCKS);
}

/** Returns how many blocks chunk `index` has. The disk's last chunk may be shorter than the others. */
export function chunkSizeOf(index: number, blockCount: number): number {
  return Math.min(CHUNK_BLOCKS, blockCount - index * CHUNK_BLOCKS);
}

/** Encodes a bitmap in its wire form. `chunks` are those that are not empty, in ascending order. */
export function encodeChunks(chunks: Iterable<PlacedChunks>, blockCount: number): Uint8Array {
  const writer = new ByteWriter();
  let next = 0;
  let full = { start: 0, count: 0 };
  const endFull = () => {
    if (full.count === 0) return;
    writer.varint((full.start - next) * 4 + KIND.full);
    writer.varint(full.count - 1);
    next = full.start + full.count;
    full = { start: 0, count: 0 };
  };
  for (const { index, count, chunk } of chunks) {
    if (full.count > 0 && index > full.start + full.count) endFull();
    if (chunk === "full") {
      if (full.count === 0) full.start = index;
      full.count += count;
      continue;
    }
    endFull();
    const sizeBlocks = chunkSizeOf(index, blockCount);
    const start = writer.size;
    writer.varint((index - next) * 4 + KIND.runs);
    if (!encodeRuns(writer, chunk, sizeBlocks)) {
      writer.cut(start);
      writer.varint((index - next) * 4 + KIND.raw);
      encodeRaw(chunk, writer.space(rawSizeOf(sizeBlocks)));
    }
    next = index + 1;
  }
  endFull();
  return writer.finish();
}

/**
 * Reads the wire form of a bitmap, and yields the chunks that are not empty, in ascending order. Allocates memory for a
 * chunk only after reading the bytes that describe it, so a short message cannot claim much memory.
 */
export function* decodeChunks(bytes: Uint8Array, blockCount: number): Generator<PlacedChunks> {
  const chunkCount = chunkCountOf(blockCount);
  const reader = new ByteReader(bytes);
  let next = 0;
  let previousFull = false;
  while (reader.remaining > 0) {
    const head = reader.varint(FIELD, chunkCount * 4 + 3);
    const kind = head % 4;
    const skipped = Math.floor(head / 4);
    const index = next + skipped;
    if (index >= chunkCount) throw badField(FIELD, "the bitmap reaches beyond the last block");
    if (kind === KIND.full) {
      if (previousFull && skipped === 0)
        throw badField(FIELD, "adjacent full chunks of the bitmap are not merged");
      const count = reader.varint(FIELD, chunkCount - index - 1) + 1;
      yield { index, count, chunk: "full" };
      next = index + count;
    } else {
      const sizeBlocks = chunkSizeOf(index, blockCount);
      if (kind === KIND.runs) yield { index, count: 1, chunk: decodeRuns(reader, sizeBlocks) };
      else if (kind === KIND.raw) yield { index, count: 1, chunk: decodeRaw(reader, sizeBlocks) };
      else throw badField(FIELD, `a chunk of the bitmap has the unknown kind ${kind}`);
      next = index + 1;
    }
    previousFull = kind === KIND.full;
  }
}

function rawSizeOf(sizeBlocks: number): number {
  return Math.ceil(sizeBlocks / 8);
}

/**
 * Writes the chunk as a list of runs. Returns false if its plain bits would take fewer bytes; the caller must then
 * remove what was written.
 */
function encodeRuns(writer: ByteWriter, bits: ChunkBits, sizeBlocks: number): boolean {
  const sizeMax = writer.size + rawSizeOf(sizeBlocks);
  const count = bits.countRuns();
  // Each run takes at least two bytes. If the plain bits are certainly shorter, do not even begin to encode the runs.
  if (count * 2 + 1 > rawSizeOf(sizeBlocks)) return false;
  writer.varint(count - 1);
  let before = -1;
  const isOpen = bits.eachEdge((edge) => {
    writer.varint(edge - before - 1);
    before = edge;
  });
  if (isOpen) writer.varint(sizeBlocks - before - 1);
  return writer.size <= sizeMax;
}

function decodeRuns(reader: ByteReader, sizeBlocks: number): ChunkBits {
  const sizeMax = rawSizeOf(sizeBlocks);
  const before = reader.remaining;
  const count = reader.varint(FIELD, CHUNK_BLOCKS / 2) + 1;
  const edges: number[] = [];
  let population = 0;
  let end = -1;
  for (let run = 0; run < count; run++) {
    const start = end + 1 + reader.varint(FIELD, CHUNK_BLOCKS);
    const length = reader.varint(FIELD, CHUNK_BLOCKS) + 1;
    end = start + length;
    if (end > sizeBlocks) throw badField(FIELD, "a range of blocks exceeds its chunk of the bitmap");
    edges.push(start, end);
    population += length;
  }
  if (population === sizeBlocks) throw badField(FIELD, "a full chunk of the bitmap is encoded as ranges");
  if (before - reader.remaining > sizeMax)
    throw badField(FIELD, "the bitmap is encoded as ranges where bits are shorter");
  const chunk = ChunkBits.ofRuns(edges);
  chunk.population = population;
  return chunk;
}

/**
 * Writes the chunk's bits, one per block, to `target`. `target` must contain only zeroes, because words without a set
 * bit may be skipped.
 */
function encodeRaw(bits: ChunkBits, target: Uint8Array): void {
  bits.eachWord((index, word) => {
    const end = Math.min(target.length, (index + 1) * 4);
    for (let byte = index * 4; byte < end; byte++) target[byte] = word >>> ((byte & 3) * 8);
  });
}

function decodeRaw(reader: ByteReader, sizeBlocks: number): ChunkBits {
  const octets = reader.octets(rawSizeOf(sizeBlocks));
  const words = new Uint32Array(CHUNK_BLOCKS / 32);
  const view = new DataView(octets.buffer, octets.byteOffset, octets.length);
  const whole = octets.length & ~3;
  for (let byte = 0; byte < whole; byte += 4) words[byte >>> 2] = view.getUint32(byte, true);
  for (let byte = whole; byte < octets.length; byte++) {
    words[byte >>> 2]! |= octets[byte]! << ((byte & 3) * 8);
  }
  const population = countBits(words);
  if (nextSetBit(words, sizeBlocks, CHUNK_BLOCKS) < CHUNK_BLOCKS) {
    throw badField(FIELD, "the bitmap has bits beyond the last block");
  }
  if (population === 0 || population === sizeBlocks) {
    throw badField(FIELD, "an empty or full chunk of the bitmap is encoded as bits");
  }
  const chunk = ChunkBits.of(words);
  if (encodeRuns(new ByteWriter(), chunk, sizeBlocks))
    throw badField(FIELD, "the bitmap is encoded as bits where ranges are shorter");
  chunk.population = population;
  return chunk;
}
