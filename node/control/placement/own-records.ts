/** Reads what this host's journal has on its VMs, to tell the other hosts where they are. */

import { copiesOf, datedReplicas } from "../../../storage/metadata/known-copies.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, ReplicationRecord } from "../../../storage/metadata/records.ts";
import { guestSizesOf } from "./guest-sizes.ts";
import type { OwnPlacementDeps } from "./own-placement.ts";

/** Counts the disk blocks that a replica of each given generation lacks; undefined where that is unknown. */
export type MeasureReplicas = (
  domain: string,
  generations: readonly number[],
) => Promise<(number | undefined)[]>;

export type OwnRecords = Pick<OwnPlacementDeps, "record" | "replicas">;

type Journal = Pick<Metadata, "domains" | "vbds" | "replicas" | "replications" | "custody">;

/**
 * The time of a replica's newest recovery point is rounded down to this unit. Otherwise every point would be gossiped
 * to all hosts.
 */
const FRESH_UNIT_MS = 10 * 60_000;

/** Reads what this host's journal has on a VM. */
export async function ownRecords(journal: Journal, domain: string): Promise<OwnRecords> {
  const { domains, replications } = journal;
  const record = await domains.get(domain);
  if (record === undefined) return { record, replicas: [] };
  return {
    record: await asPublished(journal, record),
    replicas: copiesOf(await datedReplicas(journal, domain), rounded(await replications.list(domain))),
  };
}

/**
 * Like `ownRecords` for all VMs, with few database queries, and one for each qcow2 disk. Returns the VMs' ids, and a
 * function that returns one VM's records.
 */
export async function allOwnRecords(
  journal: Journal,
): Promise<{ ids: readonly string[]; of(id: string): OwnRecords }> {
  const { domains, replications } = journal;
  const records = new Map<string, DomainRecord>();
  for (const record of await domains.list()) records.set(record.id, await asPublished(journal, record));
  const copies = Map.groupBy(await datedReplicas(journal), ({ domain }) => domain);
  const kept = Map.groupBy(await replications.list(), ({ domain }) => domain);
  return {
    ids: [...records.keys()],
    of: (id) => {
      const record = records.get(id);
      return { record, replicas: copiesOf(copies.get(id) ?? [], rounded(kept.get(id) ?? [])) };
    },
  };
}

/** Other hosts only show the disks' sizes to people, so they get the sizes that the guest sees. */
async function asPublished(journal: Journal, record: DomainRecord): Promise<DomainRecord> {
  const sizes = await guestSizesOf(journal, record);
  const vbds = record.vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes: sizes.get(name) ?? sizeBytes }));
  return { ...record, vbds };
}

function rounded(replications: readonly ReplicationRecord[]): ReplicationRecord[] {
  return replications.map(({ point, ...record }) => ({
    ...record,
    ...(point && { point: { ...point, atMs: Math.floor(point.atMs / FRESH_UNIT_MS) * FRESH_UNIT_MS } }),
  }));
}
