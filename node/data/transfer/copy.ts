/** The loop that copies sets of blocks from disks to a target: another host, an export file, or a local file. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCKS_PER_MESSAGE_MAX } from "../../../protocol/limits.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { knownZeroes } from "../../../storage/blocks/zero-parts.ts";
import { type Readable, readBlocks } from "./block-reader.ts";
import { bytesOf } from "./block-sets.ts";
import { Several } from "./several.ts";

export type CopySource = Readable & Pick<BlockStore, "extents">;

/** Some blocks of one disk. `data` has the contents of `runs`, back to back; the blocks of `zeroes` are all zero. */
export type Blocks = { runs: readonly BlockRun[]; zeroes: readonly BlockRun[]; data: Uint8Array };

export type CopyTarget = {
  /** How many calls of `write` may be open at a time. */
  piecesAtOnce: number;
  /** How many blocks one piece may have now, if that is fewer than a message's. */
  blocksMax?(): number;
  /** The maximum length of a piece that is a single hole, if that is more than a message's blocks. */
  holeBlocksMax?: number;
  /** Returns the memory into which a piece is read, if the target has its own. */
  allocate?(bytes: number): Buffer;
  /** Awaited before each piece is read. May throw to end the copy. */
  beforeRead?(): Promise<void> | void;
  /** Awaited before each piece is written, for a rate limit. */
  beforeWrite?(bytes: number): Promise<void> | void;
  /** Called in the order of the blocks. `leftBytes`: how much of this copy comes after the piece. */
  write(vbd: VbdIndex, piece: Blocks, leftBytes: number): Promise<void>;
  /** Called for each run of a piece when its `write` has resolved. */
  arrived?(vbd: VbdIndex, run: BlockRun): void;
};

type Piece = { runs: readonly BlockRun[]; isHole: boolean };

/** Holes are looked up in runs of at least this length, 8 MiB. In shorter ones, reading costs less than asking. */
const LONG_RUN_BLOCKS = 2048;
const NO_DATA = new Uint8Array(0);

/** Copies `blocks`, one set for each disk. The sets must not change meanwhile. Long holes are not read. */
export async function copyBlocks(
  sources: readonly CopySource[],
  blocks: readonly BlockBitmap[],
  target: CopyTarget,
): Promise<void> {
  const writing = new Several();
  let leftBytes = bytesOf(blocks);
  for (const [vbd, source] of sources.entries()) {
    for await (const { runs, isHole } of piecesOf(source, blocks[vbd]!, target)) {
      await target.beforeRead?.();
      const read = isHole
        ? { runs: [], zeroes: runs, data: NO_DATA }
        : await readBlocks(source, { ticket: 0, purpose: "precopy", vbd, runs }, target.allocate);
      await target.beforeWrite?.(read.data.length);
      for (const { count } of runs) leftBytes -= count * BLOCK_SIZE_BYTES;
      const copied = [...read.runs, ...read.zeroes];
      if (copied.length === 0) continue;
      const written = target.write(vbd, { runs: read.runs, zeroes: read.zeroes, data: read.data }, leftBytes);
      writing.add(
        written.then(() => {
          for (const run of copied) target.arrived?.(vbd, run);
        }),
      );
      await writing.below(target.piecesAtOnce);
    }
  }
  await writing.below(1);
}

/** Writes blocks to a store. Zeroes become holes where possible. `landed` is called after each run. */
export async function writeBlocks(
  store: BlockStore,
  { runs, zeroes, data }: Blocks,
  landed?: (run: BlockRun, hasData: boolean) => void,
): Promise<void> {
  let from = 0;
  for (const run of runs) {
    const { offset, length } = byteRangeOf(run, store.sizeBytes);
    await store.write(offset, data.subarray(from, from + length));
    landed?.(run, true);
    from += length;
  }
  for (const run of zeroes) {
    const { offset, length } = byteRangeOf(run, store.sizeBytes);
    await store.writeZeroes(offset, length, { mayUnmap: true });
    landed?.(run, false);
  }
}

/** Splits a run into runs of at most `countMax` blocks. */
export function* partsOf({ start, count }: BlockRun, countMax: number): Generator<BlockRun> {
  for (let done = 0; done < count; done += countMax)
    yield { start: start + done, count: Math.min(countMax, count - done) };
}

async function* piecesOf(source: CopySource, blocks: BlockBitmap, target: CopyTarget): AsyncGenerator<Piece> {
  let runs: BlockRun[] = [];
  let room = 0;
  function* gather({ start, count }: BlockRun): Generator<Piece> {
    for (let done = 0; done < count; ) {
      if (runs.length === 0)
        room = Math.max(1, Math.floor(Math.min(BLOCKS_PER_MESSAGE_MAX, target.blocksMax?.() ?? Infinity)));
      const part = { start: start + done, count: Math.min(room, count - done) };
      runs.push(part);
      done += part.count;
      room -= part.count;
      if (room > 0) continue;
      yield { runs, isHole: false };
      runs = [];
    }
  }
  for (const run of blocks.runs()) {
    if (run.count < LONG_RUN_BLOCKS) {
      for (const piece of gather(run)) yield piece;
      continue;
    }
    for await (const { isZero, ...part } of knownZeroes(source, run)) {
      if (!isZero || part.count < BLOCKS_PER_MESSAGE_MAX) {
        for (const piece of gather(part)) yield piece;
        continue;
      }
      if (runs.length > 0) yield { runs, isHole: false };
      runs = [];
      for (const hole of partsOf(part, target.holeBlocksMax ?? BLOCKS_PER_MESSAGE_MAX))
        yield { runs: [hole], isHole: true };
    }
  }
  if (runs.length > 0) yield { runs, isHole: false };
}
