/** Turns a VM whose missing blocks will never arrive into the replica that it was before its migration (POINTS.md §22.4). */

import { rm } from "node:fs/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { withoutIdentity } from "../../../storage/metadata/own-copy.ts";
import type { DomainRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import { copyToFile } from "../attachment/copy-file.ts";
import type { DataDeps } from "../deps.ts";
import { unlessDamaged } from "../domains/copies/undo-files.ts";
import { overwrittenLabel } from "../replicas/copy-labels.ts";
import { type Fallback, fallbackOf } from "../replicas/postcopy-undo.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import { type TestimonyDeps, testimonyOf } from "./testimony.ts";

export type FallbackDeps = TestimonyDeps & DataDeps<"log"> & { room: Pick<ReceptionRoom, "meter"> };

/** Returns the point that the VM can go back to; undefined if it lacks no block, or if an undo log is damaged. */
export async function usableFallback(deps: FallbackDeps, id: string): Promise<Fallback | undefined> {
  const { domains, paths } = deps;
  const fallback = await fallbackOf(deps, id);
  if (fallback === undefined || !(await testimonyOf(deps, id)).incoming?.missingBlocks) return undefined;
  try {
    for (const disk of fallback.disks) {
      const path = paths.undoLog(id, disk, fallback.point.arriving.undo);
      await domains.vbds.undoLogs.with(path, 0, (log) => log.verify(0));
    }
    return fallback;
  } catch (error) {
    return unlessDamaged(error);
  }
}

/**
 * Copies the incomplete disks aside. Then one batch ends the migration, and makes the disks a replica whose next point was
 * interrupted. The disks must be closed. Returns what has become of the incomplete disks, for the operator.
 */
export async function fallBack(
  deps: FallbackDeps,
  { migration, known, point }: Fallback,
  {
    present,
    claim,
    history,
  }: {
    present: DomainRecord;
    claim: Pick<DomainRecord, "owner" | "generation">;
    history(files: readonly string[]): HistoryRecord;
  },
): Promise<string> {
  const { metadata, domains, paths, self } = deps;
  const { id, name } = present;
  const { files, note } = await copyAside(deps, present, Math.floor(point.labelledAt));
  await metadata.journal.commit({
    journalRemoved: migration,
    domain: { ...known, name, ...claim, state: "away" },
    vbds: (await domains.vbds.vbdsOf(present)).map(withoutIdentity),
    // The point's record counts again, because the label has its time.
    replicas: [overwrittenLabel({ domain: id, host: self, updatedAt: point.labelledAt }, point.whole)],
    log: { domain: id, entries: [] },
    history: history(files),
  });
  for (const vbd of present.vbds) await rm(paths.presenceLog(id, vbd.name), { force: true });
  return note;
}

/** The incomplete disks have newer writes than the point. But they cannot run, so they never hold the VM up for lack of space. */
async function copyAside(
  { domains, paths, room, log }: FallbackDeps,
  record: DomainRecord,
  stamp: number,
): Promise<{ files: string[]; note: string }> {
  const { id, generation } = record;
  const disks = await domains.vbds.filesOf(record);
  const files = disks.map(({ name }) => `${paths.vbdFile(id, name)}.aside-${generation}-${stamp}`);
  const remove = (): Promise<unknown> => Promise.all(files.map((file) => rm(file, { force: true })));
  const meter = room.meter({ folder: paths.domainFolder(id) });
  const take = (bytes: number): void => {
    if (!meter.take(bytes)) throw new Error("the host's disk has no spare space left");
  };
  try {
    // A crash may have left a part of these copies.
    await remove();
    for (const [index, disk] of disks.entries()) await copyToFile(disk, files[index]!, { take });
    return { files, note: `its incomplete disks are kept aside as ${files.join(", ")}` };
  } catch (error) {
    await remove();
    log.warn("the incomplete disks of a VM could not be kept", { domain: id, error });
    return { files: [], note: `its incomplete disks could not be kept: ${messageOf(error)}` };
  }
}
