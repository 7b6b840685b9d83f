/** Lists everything that this host stores for a VM, each item with its check function. */

import { layersOf } from "../../../protocol/layers.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Attachment } from "../attachment/attachment.ts";
import { checkLayers } from "../layers/layer-check.ts";
import type { FetchingDeps } from "../layers/layer-fetch.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import { asideCopies, bytesIn } from "./aside-copies.ts";
import { findingOf } from "./findings.ts";
import { LiveCheck, type LiveCheckDeps } from "./live-check.ts";
import { ReplicaCheck, type ReplicaCheckDeps } from "./replica-check.ts";
import type { Pass, StoredCopy } from "./stored-copy.ts";

export type HostCopiesDeps = ReplicaCheckDeps &
  FetchingDeps & { points: Pick<IncomingPoints, "list" | "shelves" | "sealAside"> };

/** The layers that were mended while a guest had the damaged files open. */
const staleLayers = new WeakMap<Attachment, string[]>();

export async function copiesOnHost(deps: HostCopiesDeps, domain: string): Promise<StoredCopy[]> {
  const record = await deps.metadata.domains.get(domain);
  if (record === undefined) return [];
  const replica = await replicaOf(deps, record);
  const hasLayers = (replica !== undefined || record.owner === deps.self) && layersOf(record).length > 0;
  return [
    ...(replica === undefined ? [] : [replica]),
    ...(hasLayers ? [layersCopy(deps, record)] : []),
    ...(await asideCopies(deps, domain)),
  ];
}

/** Returns this host's replica or old copy; undefined if it has no complete one. */
async function replicaOf(deps: HostCopiesDeps, record: DomainRecord): Promise<StoredCopy | undefined> {
  const points = await deps.points.list(record.id);
  if (points.length === 0) return undefined;
  const files = await deps.metadata.vbds.list(record.id);
  return {
    domain: record.id,
    kind: "replica",
    dataBytes: points.reduce((sum, { bytes }) => sum + bytes, bytesIn(files)),
    check: (pass) => new ReplicaCheck(deps, record, pass, { compares: true }).run(),
  };
}

/** Returns the disks of a VM of this host; undefined if they have no sums, as on the host that has created it. */
export async function liveDisksOf(deps: LiveCheckDeps, domain: string): Promise<StoredCopy | undefined> {
  const record = await deps.metadata.domains.get(domain);
  if (record?.owner !== deps.self) return undefined;
  const sums = await deps.domains.vbds.sums.summary(domain);
  if (sums.every(({ blocks, unknownBlocks }) => unknownBlocks === blocks)) return undefined;
  const dataBytes = bytesIn(await deps.metadata.vbds.list(domain));
  return { domain, kind: "live", dataBytes, check: (pass) => new LiveCheck(deps, record, pass).run() };
}

export function layersCopy(deps: HostCopiesDeps, known: DomainRecord): StoredCopy {
  const check = async ({ tally, signal, onRead, holders }: Pass): Promise<void> => {
    const record = await presentRecord(deps, known);
    const hosts = (await holders()).hosts.filter((host) => host !== deps.self);
    const guest = deps.domains.vbds.attachment(record.id);
    for (const { use, state, sizeBytes, reason } of await checkLayers(deps, record, {
      hosts,
      signal,
      onRead,
    })) {
      tally.readBytes += sizeBytes;
      if (state !== "sound")
        tally.findings.push(findingOf({ kind: state, disk: use, ...(reason && { reason }) }));
      if (state === "mended" && guest !== undefined)
        staleLayers.set(guest, [...(staleLayers.get(guest) ?? []), use]);
    }
    const reason = "the running guest still reads the damaged file; stop and start the VM, or migrate it";
    for (const disk of (guest && staleLayers.get(guest)) ?? [])
      tally.findings.push(findingOf({ kind: "damaged", disk, reason }));
  };
  const dataBytes = layersOf(known).reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  return { domain: known.id, kind: "layer", dataBytes, check };
}

/** Returns the VM's record with the disks and layers that it has now: libvirt may have made a layer its disk. */
async function presentRecord(
  { domains, metadata, self }: HostCopiesDeps,
  known: DomainRecord,
): Promise<DomainRecord> {
  const record = (await metadata.domains.get(known.id)) ?? known;
  if (record.owner !== self || domains.hypervisor(record.hypervisor).manager === undefined) return record;
  await domains.disks.prepare(record);
  return domains.promptly(record, async () => domains.fit(await domains.mine(record.id)));
}
