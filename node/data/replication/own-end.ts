/**
 * Turns the disks of a replicated VM into a replica, because another host has adopted the VM (POINTS.md §22.7). Their
 * present contents, this host's own last state of the VM ("own end" in identifiers), become a recovery point. The new
 * owner's points overwrite the disks, but undo logs keep that last state for a week.
 */

import { randomUUID } from "node:crypto";
import { statSync } from "node:fs";
import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { OWN_END_KEPT_MS } from "../../../protocol/points/kept.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import type { KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord, PointName } from "../../../storage/metadata/records.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { type CopyStateDeps, wholeCommit } from "../replicas/copy-state.ts";
import type { PointSources } from "./point-sources.ts";

export type OwnEndDeps = CopyStateDeps & { domains: HostDomains };

/** Larger sets of blocks are not stored. The new owner then compares the disks. */
const OWN_BLOCKS_BYTES_MAX = 4 << 20;

/**
 * Stops the VM's writes and closes its disks. Returns the records that make them a replica for `owner`; undefined if
 * the VM is not replicated, or its disks are not complete. The caller holds the VM's lock, and no point is being sent.
 */
export async function ownEndOf(
  deps: OwnEndDeps,
  sources: PointSources,
  { known, owner }: { known: DomainRecord; owner: string },
): Promise<{ changes: Commit; point: PointName } | undefined> {
  const { metadata, self, clock } = deps;
  const { id, generation } = known;
  const replications = await metadata.replications.list(id);
  if (known.owner !== self || replications.every(({ everyMs }) => everyMs === undefined)) return undefined;
  // Keep nothing if a migration to this host is unfinished: blocks may be missing.
  if (await hasMigration(metadata, "holdsOwnDisks", id)) return undefined;

  // After a reboot, a path may lead to other data, which the new owner's points must not overwrite.
  for (const vbd of await deps.domains.vbds.vbdsOf(known)) await deps.domains.vbds.gate.refuseForeign(vbd);

  const last = replications.find(({ host }) => host === owner)?.point;
  const written = await stopWrites(deps.domains, known);
  const since = last?.generation === generation ? last : undefined;
  const tight = since && (await sources.since(known, owner, since));
  const ownBlocks = since && written && encoded(since, tight ?? written, { isTight: tight !== undefined });

  const paths = (await deps.domains.vbds.vbdsOf(known)).map(({ path }) => path);
  const number = Math.max(0, ...replications.map(({ point }) => point?.number ?? 0)) + 1;
  const point = { generation, number, atMs: Math.round(Math.min(clock.wallMs(), lastWriteMs(paths))) };
  const whole = { generation: generation - 1, point };
  const newest = { ...whole, atMs: point.atMs, ownEndUntilMs: clock.wallMs() + OWN_END_KEPT_MS };
  const closed = await wholeCommit(deps, known, { source: self, state: randomUUID(), whole });
  const changes = {
    ...closed,
    sums: await deps.domains.vbds.sums.left(known, { vbds: closed.vbds, written, isOnlyCopy: true }),
    keptPoints: { domain: id, keep: 1, newest, older: [], ...(ownBlocks && { ownBlocks }) },
  };
  return { changes, point };
}

/** Returns the blocks that the VM has written on this host; undefined if they are not known. */
async function stopWrites(
  domains: HostDomains,
  record: DomainRecord,
): Promise<readonly BlockBitmap[] | undefined> {
  const { state } = await domains.hypervisor(record.hypervisor).status(record.id);
  if (isOff(state)) {
    const { written, untrusted } = await domains.writesNow(record);
    return untrusted.every((untrustedReason) => untrustedReason === undefined) ? written : undefined;
  }
  const attachment = await domains.vbds.open(record);
  await attachment.beginWindow();
  attachment.startRounds();
  const { written, durable } = await attachment.fence();
  await durable;
  return attachment.untrusted().every((untrustedReason) => untrustedReason === undefined)
    ? written
    : undefined;
}

function encoded(
  since: PointName,
  bitmaps: readonly BlockBitmap[],
  { isTight }: { isTight: boolean },
): KeptPointsRecord["ownBlocks"] {
  const blocks = bitmaps.map((bitmap) => ({
    blockCount: bitmap.blockCount,
    bitmap: Buffer.from(bitmap.encode()).toString("base64"),
  }));
  const bytes = blocks.reduce((sum, { bitmap }) => sum + bitmap.length, 0);
  return bytes > OWN_BLOCKS_BYTES_MAX ? undefined : { since, isTight, blocks };
}

/** Returns when the files were last written; Infinity if one is a device, which has no such time. */
function lastWriteMs(paths: readonly string[]): number {
  const times = paths
    .map((path) => statSync(path))
    .map((stats) => (stats.isFile() ? stats.mtimeMs : Infinity));
  return times.length === 0 ? Infinity : Math.max(...times);
}
