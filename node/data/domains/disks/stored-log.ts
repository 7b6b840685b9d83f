/**
 * Stores and reads a VM's `GenerationLog`, which names the blocks that each generation of the VM wrote. The stored
 * form, bytes, is also sent between processes.
 */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { GenerationLog, type GenerationLogEntry } from "../../../../protocol/generation-log.ts";
import { blockCountOf, type Generation } from "../../../../protocol/units.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, StoredLogEntry } from "../../../../storage/metadata/records.ts";

/**
 * Returns the log of the blocks that the VM wrote in each generation (its time on one host) before the present one. The
 * log is empty if no replica needs these blocks.
 */
export async function readGenerationLog(
  metadata: Metadata,
  { id, vbds, generation }: Pick<DomainRecord, "id" | "vbds" | "generation">,
): Promise<GenerationLog> {
  const blockCounts = vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes));
  const stored = await metadata.generations.readLog(id);
  const entries = stored
    .filter(({ last }) => last < generation)
    .map(({ first, last, written }): GenerationLogEntry => {
      return {
        first,
        last,
        written: written.map((bytes, vbd) => BlockBitmap.decode(bytes, blockCounts[vbd]!)),
      };
    });
  return GenerationLog.of(blockCounts, entries, generation - 1);
}

export function storedEntries(entries: readonly GenerationLogEntry[]): StoredLogEntry[] {
  return entries.map(({ first, last, written }) => {
    return { first, last, written: written.map((bitmap) => bitmap.encode()) };
  });
}

/**
 * Returns `log` with an entry for `generation`, which has ended. Neighbouring entries are merged if each replica in
 * `replicas` lacks the blocks of all of them or of none.
 */
export function closeGeneration(
  log: GenerationLog,
  {
    generation,
    written,
    replicas,
  }: { generation: Generation; written: readonly BlockBitmap[]; replicas: readonly Generation[] },
): GenerationLog {
  return log.append({ first: generation, last: generation, written }).merge(replicas);
}

/**
 * Returns the stored log for another list of disks. `formerNames`: for each disk of `after`, its name in `before`. A disk
 * without one is new, and gets empty bitmaps.
 */
export async function rearrangedLog(
  metadata: Metadata,
  {
    before,
    after,
    formerNames,
  }: { before: DomainRecord; after: DomainRecord; formerNames: readonly (string | undefined)[] },
): Promise<StoredLogEntry[]> {
  return storedEntries((await readGenerationLog(metadata, before)).entries).map((entry) => {
    const written = after.vbds.map(({ sizeBytes }, index) => {
      const place = before.vbds.findIndex(({ name }) => name === formerNames[index]);
      return entry.written[place] ?? new BlockBitmap(blockCountOf(sizeBytes)).encode();
    });
    return { ...entry, written };
  });
}
