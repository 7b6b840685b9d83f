/**
 * Computes digests of a disk's blocks or regions, by which two hosts compare their copies (PROTOCOL.md §8.7).
 *
 * Uses memory for one region (4 MiB) at most, and yields to the event loop between pieces. Blocks that the store knows
 * to be zero are not read, so a sparse file costs only its data.
 */

import { createHash } from "node:crypto";
import { setImmediate } from "node:timers/promises";
import { assert } from "../../protocol/errors.ts";
import { DIGEST_SIZE_BYTES, HASH_REGION_BLOCKS } from "../../protocol/limits.ts";
import type { HashLevel } from "../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf, byteRangeOf } from "../../protocol/units.ts";
import type { BlockStore } from "./block-store.ts";
import { digestOf, isZero, unitDigestsOf } from "./digests.ts";
import { knownZeroes } from "./zero-parts.ts";

const PIECE_BYTES = 1 << 20;
const REGION_BYTES = HASH_REGION_BLOCKS * BLOCK_SIZE_BYTES;
/** No bytes are known to have this digest. */
const UNLIKE_ANY = new Uint8Array(DIGEST_SIZE_BYTES);

/** Which digests are meant: those of `count` blocks or regions (4 MiB each), beginning with number `start`. */
export type DigestRange = { level: HashLevel; start: number; count: number };

/** `signal` is checked before each read. */
export type DigestOptions = {
  onRead?: ((bytes: number) => void) | undefined;
  signal?: AbortSignal | undefined;
  /**
   * For the level `sparse-region`, if these are the other host's `digests`. Where that host has only zeroes, a region that
   * begins and ends with data is not read: `found` gets its blocks, and its digest is the other host's.
   */
  lacking?: { digests: Uint8Array; found(run: BlockRun): void } | undefined;
  /** This copy will get the blocks that differ. If its zeroes may not last, they count as different, and so are written. */
  isReceiver?: boolean;
};

/** The runs of a region that may have data, counted from the region's first block. */
type RegionData = { region: number; runs: BlockRun[] };

/** Returns how many blocks or regions (4 MiB each) a disk has, depending on `level`. */
export function digestCountOf(sizeBytes: number, level: HashLevel): number {
  return Math.ceil(sizeBytes / unitBytesOf(level));
}

/**
 * Returns a digest for each region or block in `range`, back to back: SHA-256, cut to 128 bits. The last region or
 * block of a disk may be short.
 */
export async function digestsOf(
  store: BlockStore,
  { level, start, count }: DigestRange,
  options: DigestOptions = {},
): Promise<Uint8Array> {
  assert(start >= 0 && count >= 0 && start + count <= digestCountOf(store.sizeBytes, level));
  if (count === 0) return new Uint8Array(0);
  const unitBytes = unitBytesOf(level);
  const [from, to] = [start * unitBytes, Math.min((start + count) * unitBytes, store.sizeBytes)];
  const digests = Buffer.alloc(count * DIGEST_SIZE_BYTES, digestOfZeroes(level, unitBytes));
  const lastBytes = to - from - (count - 1) * unitBytes;
  digests.set(digestOfZeroes(level, lastBytes), (count - 1) * DIGEST_SIZE_BYTES);
  const put = (unit: number, found: Uint8Array): void =>
    digests.set(found, (unit - start) * DIGEST_SIZE_BYTES);
  const blocks = { start: from / BLOCK_SIZE_BYTES, count: blockCountOf(to - from) };
  const lacksZeroes = options.isReceiver === true && (await store.keepsZeroes?.()) === false;
  let buffer: Buffer | undefined;
  for await (const { region, runs } of dataByRegion(store, blocks, options.signal)) {
    buffer ??= Buffer.allocUnsafeSlow(REGION_BYTES);
    const offset = region * REGION_BYTES;
    const bytes = buffer.subarray(0, Math.min(REGION_BYTES, store.sizeBytes - offset));
    const { lacking } = options;
    const at = (region - start) * DIGEST_SIZE_BYTES;
    const isEmptyThere =
      lacking &&
      digests
        .subarray(at, at + DIGEST_SIZE_BYTES)
        .equals(lacking.digests.subarray(at, at + DIGEST_SIZE_BYTES));
    if (isEmptyThere && (await hasDataAtEnds(store, { region, runs }, bytes))) {
      for (const run of runs) lacking.found({ ...run, start: region * HASH_REGION_BLOCKS + run.start });
      await setImmediate();
      continue;
    }
    if (level === "region") bytes.fill(0);
    for (const run of runs) {
      const part = partOf(bytes, run);
      await readInPieces(store, offset + run.start * BLOCK_SIZE_BYTES, part, options);
      if (level === "block")
        put(region * HASH_REGION_BLOCKS + run.start, unitDigestsOf(part, BLOCK_SIZE_BYTES));
    }
    if (level !== "block") put(region, level === "region" ? digestOf(bytes) : sparseDigestOf(bytes, runs));
    for (const block of lacksZeroes ? zeroBlocksIn(bytes, runs) : [])
      put(level === "block" ? region * HASH_REGION_BLOCKS + block : region, UNLIKE_ANY);
    await setImmediate();
  }
  return new Uint8Array(digests);
}

/** Reads the first and the last block of the runs into `bytes`. A store without holes has many runs of zeroes. */
async function hasDataAtEnds(
  store: BlockStore,
  { region, runs }: RegionData,
  bytes: Buffer,
): Promise<boolean> {
  const last = runs.at(-1)!;
  for (const start of [runs[0]!.start, last.start + last.count - 1]) {
    const block = partOf(bytes, { start, count: 1 });
    await store.read(region * REGION_BYTES + start * BLOCK_SIZE_BYTES, block, "bulk");
    if (isZero(block)) return false;
  }
  return true;
}

/** Yields each region that may have data within `blocks`. */
async function* dataByRegion(
  store: BlockStore,
  blocks: BlockRun,
  signal: AbortSignal | undefined,
): AsyncGenerator<RegionData> {
  let data: RegionData | undefined;
  for await (const { isZero: isHole, start, count } of knownZeroes(store, blocks)) {
    signal?.throwIfAborted();
    if (isHole) continue;
    for (let block = start; block < start + count; ) {
      const region = Math.floor(block / HASH_REGION_BLOCKS);
      if (data !== undefined && data.region !== region) yield data;
      if (data?.region !== region) data = { region, runs: [] };
      const end = Math.min(start + count, (region + 1) * HASH_REGION_BLOCKS);
      data.runs.push({ start: block % HASH_REGION_BLOCKS, count: end - block });
      block = end;
    }
  }
  if (data !== undefined) yield data;
}

/** Hashes the region's blocks that are not zero, and then one bit for each block, which says whether it is among them. */
function sparseDigestOf(region: Buffer, runs: readonly BlockRun[]): Uint8Array {
  const hash = createHash("sha256");
  const bits = new Uint8Array(HASH_REGION_BLOCKS / 8);
  for (const { start, count } of runs) {
    let unhashed = start;
    for (let block = start; block <= start + count; block++) {
      if (block < start + count && !isZero(partOf(region, { start: block, count: 1 })))
        bits[block >> 3]! |= 1 << (block & 7);
      else {
        if (block > unhashed) hash.update(partOf(region, { start: unhashed, count: block - unhashed }));
        unhashed = block + 1;
      }
    }
  }
  return hash.update(bits).digest().subarray(0, DIGEST_SIZE_BYTES);
}

function* zeroBlocksIn(region: Buffer, runs: readonly BlockRun[]): Generator<number> {
  for (const { start, count } of runs)
    for (let block = start; block < start + count; block++)
      if (isZero(partOf(region, { start: block, count: 1 }))) yield block;
}

function partOf(region: Buffer, run: BlockRun): Buffer {
  const { offset, length } = byteRangeOf(run, region.length);
  return region.subarray(offset, offset + length);
}

function unitBytesOf(level: HashLevel): number {
  return level === "block" ? BLOCK_SIZE_BYTES : REGION_BYTES;
}

/** By length, for whole blocks and regions. */
const zeroDigests = new Map<number, Uint8Array>();

function digestOfZeroes(level: HashLevel, length: number): Uint8Array {
  if (level === "sparse-region") return sparseDigestOf(Buffer.alloc(0), []);
  const digest = zeroDigests.get(length) ?? digestOf(new Uint8Array(length));
  if (length === unitBytesOf(level)) zeroDigests.set(length, digest);
  return digest;
}

async function readInPieces(
  store: BlockStore,
  offset: number,
  target: Uint8Array,
  { onRead, signal }: DigestOptions,
): Promise<void> {
  for (let at = 0; at < target.length; at += PIECE_BYTES) {
    if (at > 0) await setImmediate();
    signal?.throwIfAborted();
    const piece = target.subarray(at, at + PIECE_BYTES);
    await store.read(offset + at, piece, "bulk");
    onRead?.(piece.length);
  }
}
