/**
 * Carries what each VM's replicas and backups lack across a clean restart of the daemon (POINTS.md §22.11). The next
 * daemon goes on tracking from the stored sets.
 */

import { statSync } from "node:fs";
import { rm } from "node:fs/promises";
import { z } from "zod";
import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack } from "../../../protocol/messages.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { type DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { checkedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { fits, WritesSince } from "../attachment/writes-since.ts";
import type { DataDeps } from "../deps.ts";
import { type Closed, disksOf } from "../domains/disks/closed-writes.ts";
import { WriteTracking } from "../snapshot/write-tracking.ts";
import { ReplicaLacks } from "./lacking-copies.ts";
import { decoded, encoded, readSets, Stored, type StoredLacksDeps } from "./stored-lacks.ts";

type Deps = StoredLacksDeps & DataDeps<"self">;

/** `marks`: the writes since each backup. */
export type Sets = Omit<Closed, "since"> & {
  lacks: readonly Lack[];
  marks?: readonly { name: string; blocks: readonly BlockBitmap[] }[];
};

/** Version 0.5.0 neither writes nor reads `marks` and `identities`. */
const AtStop = z.object({
  domains: z.array(
    Stored.extend({
      id: z.string(),
      logs: z.string(),
      marks: z.array(z.object({ name: z.string(), blocks: z.array(z.string()) })).default([]),
      identities: z.array(VbdRecord.shape.identity.unwrap()).optional(),
    }),
  ),
});

/** Stores the sets for the next daemon. All disks must be closed. `useful` selects among the replicas' sets. */
export async function saveSets(
  deps: Deps,
  useful: (record: DomainRecord, lacks: readonly Lack[]) => Promise<Lack[]>,
): Promise<void> {
  const { metadata, paths, self } = deps;
  const { vbds } = deps.domains;
  const domains: z.infer<typeof AtStop>["domains"] = [];
  for (const id of vbds.closedWrites.domains) {
    const record = await metadata.domains.get(id);
    if (record?.owner !== self) continue;
    const closed = await vbds.closedWrites.unchanged(record, await vbds.vbdsOf(record));
    const writes = WriteTracking.known(closed?.since);
    if (closed === undefined || writes === undefined) continue;
    const lacks = (await useful(record, ReplicaLacks.trackedBy(writes).all())).map(encoded);
    const marks = [...writes.marks].flatMap(([name, tracker]) => {
      const blocks = tracker.peek();
      return blocks && fits(blocks, record) ? [encoded({ name, blocks })] : [];
    });
    const identities = closed.identities?.map((identity) => identity!);
    if (lacks.length + marks.length > 0)
      domains.push({ id, logs: logsOf(deps, record), disks: closed.disks, lacks, marks, identities });
  }
  if (domains.length > 0) await replaceFile(paths.lacksAtStop, checkedJson({ domains }));
}

/** Takes over the sets of the last daemon. Call this before any disk is opened. */
export async function resumeSets(deps: Deps): Promise<void> {
  const { paths, metadata, domains } = deps;
  const saved = await readSets(paths.lacksAtStop, AtStop);
  if (saved === undefined) return;
  // The file lacks this process's writes, so no later daemon may find it.
  await rm(paths.lacksAtStop);
  syncDirectoryOf(paths.lacksAtStop);
  for (const { id, logs, lacks, marks, ...closed } of saved.domains) {
    const record = await metadata.domains.get(id);
    if (record === undefined || logsOf(deps, record) !== logs) continue;
    if (closed.disks !== disksOf(record, await domains.vbds.vbdsOf(record))) continue;
    trackFrom(deps, record, {
      ...closed,
      lacks: lacks.map((lack) => decoded(lack, record)),
      marks: marks.map((mark) => decoded(mark, record)),
    });
  }
}

/** Begins the tracking of a VM whose disks are closed with these sets. */
export function trackFrom(
  { domains }: Deps,
  { id, vbds }: DomainRecord,
  { lacks, marks = [], ...closed }: Sets,
): void {
  const since = new WritesSince();
  const writes = WriteTracking.of(since, () => vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes)));
  for (const lack of lacks) ReplicaLacks.trackedBy(writes).resume(lack);
  for (const { name, blocks } of marks) writes.marks.set(name, writes.track(blocks));
  domains.vbds.closedWrites.keep(id, { ...closed, since });
}

/** Changes whenever a log of written blocks is opened, also by an earlier release, or is restored from a backup. */
function logsOf({ paths }: Deps, { id, vbds }: DomainRecord): string {
  return vbds
    .map(({ name }) => statSync(paths.dirtyLog(id, name), { bigint: true, throwIfNoEntry: false }))
    .map((stats) => `${stats?.ino} ${stats?.ctimeNs}`)
    .join();
}
