/** Checks a file or device against its sums. A `SummedStore` with the same `SumFile` may write to it meanwhile. */

import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../protocol/units.ts";
import { runsIn } from "../blocks/replaced-blocks.ts";
import { SUM_UNKNOWN, SUM_ZERO } from "./block-sum.ts";
import type { SumFile } from "./sum-file.ts";
import { type FoundSums, SumReader } from "./sum-reader.ts";

const FILLING_MS_MAX = 5_000;

export type ScanOptions = {
  /** The blocks to check; by default the whole disk. */
  run?: BlockRun;
  /** Stores a checksum for each block that has none. Nothing may write to the file meanwhile. */
  fillsUnknown?: boolean;
  /** Aborts the scan. No block is marked as damaged after that, so the file may be written again. */
  signal?: AbortSignal;
  /** Called after each piece. May wait, to limit the rate, or throw, to end the scan. */
  onPiece?(found: FoundSums): void | Promise<void>;
};

export type Scanned = {
  /** The blocks that differ from their sums, or cannot be read. */
  damaged: BlockBitmap;
  /** How many blocks had no sum. */
  unknownBlocks: number;
  readBytes: number;
};

/** Verifies the blocks against their checksums, and updates `sums.damaged` for the scanned range. */
export async function scan(path: string, sums: SumFile, options: ScanOptions = {}): Promise<Scanned> {
  const { run = { start: 0, count: sums.blockCount }, fillsUnknown = false, onPiece } = options;
  const result = { damaged: new BlockBitmap(sums.blockCount), unknownBlocks: 0, readBytes: 0 };
  const reader = new SumReader(path, sums);
  try {
    for await (const found of reader.read(run)) {
      await markDamaged(reader, sums, found, options.signal);
      for (const { start, count } of runsIn(sums.damaged, found)) result.damaged.addRange(start, count);
      for (const { count } of runsIn(sums.unknown, found)) result.unknownBlocks += count;
      if (fillsUnknown) sums.fillUnknown(found, found.sums);
      if (found.sums !== undefined) result.readBytes += found.count * BLOCK_SIZE_BYTES;
      await onPiece?.(found);
    }
    return result;
  } finally {
    reader.close();
  }
}

/**
 * Computes the missing checksums from the file, when no other host can supply them. They are unproven. Stops after
 * `limitMs`, because a takeover or a migration waits for it. Nothing may write to the file meanwhile.
 */
export async function fillUnknownSums(path: string, sums: SumFile, limitMs = FILLING_MS_MAX): Promise<void> {
  const untilMs = performance.now() + limitMs;
  const reader = new SumReader(path, sums);
  try {
    for (const run of sums.unknown.clone().runs()) {
      for await (const found of reader.read(run)) {
        if (performance.now() >= untilMs) return;
        sums.fillUnproven(found, found.sums);
      }
    }
  } finally {
    reader.close();
  }
}

async function markDamaged(
  reader: SumReader,
  sums: SumFile,
  piece: FoundSums,
  signal?: AbortSignal,
): Promise<void> {
  signal?.throwIfAborted();
  const suspects = new BlockBitmap(sums.blockCount);
  for (const { start, count } of runsIn(sums.damaged, piece)) suspects.addRange(start, count);
  for (const { start, count } of piece.sums === undefined ? sums.storedIn(piece) : [piece])
    for (const block of sums.mismatches(start, piece.sums ?? new Uint32Array(count).fill(SUM_ZERO)))
      suspects.add(block);
  for (const block of suspects) {
    const sum = piece.sums?.[block - piece.start] === SUM_UNKNOWN ? SUM_UNKNOWN : reader.sumNow(block);
    // Trust only the second read: the first may have raced with a write.
    if (sums.mismatches(block, Uint32Array.of(sum)).length > 0) sums.damaged.add(block);
    else sums.damaged.delete(block);
    await setImmediate();
    signal?.throwIfAborted();
  }
  if (!piece.sums?.includes(SUM_UNKNOWN)) return;
  for (const [index, sum] of piece.sums.entries())
    if (sum === SUM_UNKNOWN) sums.damaged.add(piece.start + index);
}
