/**
 * Backup tools use these NBD metadata contexts to read only what changed since their last backup. The context
 * `x-sojourn:generation/N` of an export has the blocks written since generation N ended. A generation is a VM's time on
 * one host. There is a context for every N that the log can still tell apart.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { GenerationLog } from "../../../../protocol/generation-log.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, type Generation } from "../../../../protocol/units.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import {
  generationContextName,
  type MetadataContext,
  type StatusExtent,
} from "../../../../storage/nbd/metadata-contexts.ts";
import { readGenerationLog } from "./stored-log.ts";

const FLAG_WRITTEN = 1;

export async function generationContexts(
  metadata: Metadata,
  record: DomainRecord,
): Promise<(vbd: number, written: () => BlockBitmap) => readonly MetadataContext[]> {
  const log = await readGenerationLog(metadata, record);
  const bases = [...new Set([...log.entries.map(({ first }) => first - 1), record.generation - 1])];
  const sinceBase = sinceOf(log);
  return (vbd, written) => {
    return bases.map((base) => contextOf({ base, closed: () => sinceBase(base)?.[vbd], written }));
  };
}

/**
 * Returns a function that unites the blocks of all generations after `base`. It keeps its last result, because a backup
 * tool asks thousands of times about one base. The log of earlier generations does not change while the disks are open.
 */
function sinceOf(log: GenerationLog): (base: Generation) => readonly BlockBitmap[] | undefined {
  let last: { base: Generation; since: readonly BlockBitmap[] | undefined } | undefined;
  return (base) => {
    if (last?.base !== base) last = { base, since: log.since(base)?.map((blocks) => blocks.pack()) };
    return last.since;
  };
}

/**
 * Returns the NBD metadata context with the blocks written since generation `base` ended. `closed`: the blocks of the
 * later generations that have ended too. `written`: the blocks of the present generation.
 */
function contextOf({
  base,
  closed,
  written,
}: {
  base: Generation;
  closed: () => BlockBitmap | undefined;
  written: () => BlockBitmap;
}): MetadataContext {
  return {
    name: generationContextName(base),
    *extentsOf(offset, length) {
      const before = closed();
      yield* writtenExtents(before === undefined ? [written()] : [before, written()], { offset, length });
    },
  };
}

/** Splits the range into parts with written blocks (blocks in any of the bitmaps) and parts without. */
export function* writtenExtents(
  bitmaps: readonly BlockBitmap[],
  { offset, length }: { offset: number; length: number },
): Generator<StatusExtent> {
  const end = offset + length;
  let at = offset;
  while (at < end) {
    const from = Math.floor(at / BLOCK_SIZE_BYTES);
    const runs = bitmaps.flatMap((bitmap) => bitmap.nextRun(from, bitmap.blockCount) ?? []);
    // The runs may overlap or touch each other. There is no need to join them here, because the NBD reply joins
    // neighbouring parts that have equal flags.
    const run = runs.reduce<BlockRun | undefined>((first, each) => {
      return first === undefined || each.start < first.start ? each : first;
    }, undefined);
    const start = run === undefined ? end : Math.min(end, run.start * BLOCK_SIZE_BYTES);
    if (start > at) yield { length: start - at, flags: 0 };
    if (run === undefined || start >= end) return;
    const stop = Math.min(end, (run.start + run.count) * BLOCK_SIZE_BYTES);
    yield { length: stop - Math.max(at, start), flags: FLAG_WRITTEN };
    at = stop;
  }
}
