/**
 * Implements `destroy --purge` and `release`. `destroy --purge` removes a VM, or a copy of one, from this host for
 * good. Before that, it checks that no data would be lost, and that no other host would bring the VM back. `release`
 * lets the VM run on this host without Sojourn.
 */

import { toType } from "../../../protocol/command-text.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";
import { arrivals, postCopyOf } from "../../../storage/metadata/journal-queries.ts";
import { onMembers } from "../../../storage/metadata/known-copies.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api, Purged, Released } from "../../contract/api.ts";
import type { Failover } from "../../control/failover/failover.ts";
import type { HostMembership } from "../../control/membership/host-membership.ts";
import type { Peers } from "../../control/peers/peers.ts";
import type { HostPlacements } from "../../control/placement/host-placements.ts";
import type { Recovery } from "../../control/recovery/recovery.ts";
import { NodeError } from "../../errors/errors.ts";
import type { DataSide } from "../../ipc/data-side.ts";
import { joinFirst, revokeFirst } from "../failover/lost-hosts.ts";
import { knownCopies } from "./known-copies.ts";

export type PurgeDeps = {
  self: string;
  dataDir: string;
  metadata: Metadata;
  peers: Pick<Peers, "nameOf">;
  membership: Pick<HostMembership, "statusOf" | "isMember">;
  placements: Pick<HostPlacements, "view" | "find" | "giveUp">;
  recovery: Pick<Recovery, "unfenced" | "isExcluded" | "newestFallback">;
  failover: Pick<Failover, "end" | "look">;
  data(): Pick<DataSide, "domains" | "recovery">;
};

const ANYWAY = "`--only-copy` removes it anyway";

/** Removes the VM, or this host's replica of it. Throws DOMAIN_UNKNOWN, PURGE_REFUSED, DOMAIN_STATE, MIGRATION_BUSY. */
export async function purge(
  deps: PurgeDeps,
  { domain: query, onlyCopy = false }: Api["purge"]["params"],
): Promise<Purged> {
  const { metadata, self } = deps;
  const record = await metadata.domains.find(query);
  if (record === undefined) return giveUpLost(deps, query, { onlyCopy });
  const { id, name } = record;
  const loss = onlyCopy ? undefined : lossOf(deps, record);
  if (loss !== undefined)
    throw new NodeError("PURGE_REFUSED", { domain: name, reason: loss, remedy: ANYWAY });
  if (record.owner === self) await refuseStray(deps, record);
  const replicas = await replicasOf(deps, record);
  const isIncomplete = await hasLostSource(deps, record);
  if (isIncomplete) await refuseLastPoint(deps, record);
  // Turn automatic failover off only if the VM is off, or ends here: the purge of a running VM is refused below.
  if (record.owner === self && (isOffState(record.state) || isIncomplete)) await deps.failover.end(id);
  const aside = isIncomplete ? await deps.data().recovery.abandonPostCopy(id) : [];
  const left = await deps.data().domains.purge(id);
  const owner =
    record.owner === self || record.state === "gone" ? undefined : deps.placements.view(id)?.claim;
  return {
    domain: id,
    name,
    left: [...new Set([...(await presentAmong(aside)), ...left])],
    replicas,
    ...(owner !== undefined && owner.host !== self && { ownerName: owner.hostName }),
  };
}

/** Whether the VM's missing blocks can never arrive, because its source and this host are no longer in one cluster. */
async function hasLostSource({ metadata, membership }: PurgeDeps, record: DomainRecord): Promise<boolean> {
  const source = (await postCopyOf(metadata, record))?.source;
  return source !== undefined && !membership.isMember(source);
}

/** Throws PURGE_REFUSED if the incomplete VM can still go back to a recovery point, which is its newest state. */
async function refuseLastPoint({ recovery }: PurgeDeps, { id, name: domain }: DomainRecord): Promise<void> {
  const point = await recovery.newestFallback(id);
  if (point === undefined) return;
  const reason = `it lacks blocks, but this host has kept point ${point}, and no other host has a newer replica`;
  const remedy = `${toType`sojourn recover ${domain} --adopt --reason TEXT`} boots the VM from that point; after that, it can be removed`;
  throw new NodeError("PURGE_REFUSED", { domain, reason, remedy });
}

/** Frees the name of a lost VM of which this host has no record, and ends its migration to this host. Deletes no file. */
async function giveUpLost(
  deps: PurgeDeps,
  query: string,
  { onlyCopy }: { onlyCopy: boolean },
): Promise<Purged> {
  const { placements, membership, recovery, peers, self, dataDir } = deps;
  const claim = placements.find(query)?.claim;
  if (claim === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  const { domain, name, host, hostName } = claim;
  if (host !== self && membership.statusOf(host) === "alive")
    throw new NodeError("DOMAIN_ELSEWHERE", { domain: name, host: hostName });
  if (host !== self && recovery.isExcluded())
    throw new NodeError("PURGE_REFUSED", { domain: name, ...joinFirst(dataDir) });
  if (host !== self && membership.isMember(host))
    throw new NodeError("PURGE_REFUSED", { domain: name, ...revokeFirst(hostName) });
  if ((await arrivals(deps.metadata)).some((arrival) => arrival.domain === domain)) {
    const reason = "it was migrating to this host, and what has arrived may be the last copy";
    if (!onlyCopy) throw new NodeError("PURGE_REFUSED", { domain: name, reason, remedy: ANYWAY });
    await deps.data().recovery.retire(domain);
  }
  placements.giveUp(domain);
  const keepers = claim.replicas.filter(
    (replica) => replica.host !== self && membership.isMember(replica.host),
  );
  return { domain, name, left: [], replicas: keepers.map((replica) => peers.nameOf(replica.host)) };
}

/**
 * Gives the VM back to the tool that managed it before, such as xl. Throws RELEASE_REFUSED, PURGE_REFUSED,
 * DOMAIN_STATE, MIGRATION_BUSY.
 */
export async function release(deps: PurgeDeps, id: string): Promise<Released> {
  const record = await deps.metadata.domains.get(id);
  if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
  if (deps.failover.look(id) !== undefined) {
    const remedy = `${toType`sojourn end failover ${record.name}`} turns failover off; then release the VM`;
    throw new NodeError("DOMAIN_GUARDED", {
      domain: record.name,
      reason: "another host would start a second copy of it after the release",
      remedy,
    });
  }
  await refuseStray(deps, record);
  const replicas = await replicasOf(deps, record);
  return { domain: id, name: record.name, ...(await deps.data().domains.release(id)), replicas };
}

/**
 * Checks that no other host would run the VM again after this host has removed it. Throws PURGE_REFUSED if one would.
 */
async function refuseStray({ recovery }: PurgeDeps, { id, name: domain }: DomainRecord): Promise<void> {
  const stray = await recovery.unfenced(id);
  if (stray === undefined) return;
  const reason = `the VM was adopted from ${stray}, which does not know that yet, and would run it again`;
  const remedy = `bring ${stray} up, or take it out of the cluster with ${toType`sojourn revoke ${stray}`}`;
  throw new NodeError("PURGE_REFUSED", { domain, reason, remedy });
}

/** Returns the names of the other hosts that have a copy of the VM. */
async function replicasOf(deps: PurgeDeps, record: DomainRecord): Promise<string[]> {
  const { self, placements, membership, peers } = deps;
  const claim = record.owner === self ? undefined : placements.view(record.id)?.claim;
  const copies =
    claim === undefined ? await knownCopies(deps, record.id) : onMembers(claim.replicas, membership);
  const owner = claim?.host ?? record.owner;
  return copies.filter(({ host }) => host !== self && host !== owner).map(({ host }) => peers.nameOf(host));
}

/** Returns a reason why this host may have the VM's only complete copy; undefined if another host certainly has one. */
function lossOf({ self, placements, membership }: PurgeDeps, record: DomainRecord): string | undefined {
  if (record.owner === self)
    return "this host has the VM itself, and replicas on other hosts may lack its last writes";
  const claim = placements.view(record.id)?.claim;
  if (claim === undefined) return "no host claims the VM, and this may be the last copy";
  if (membership.statusOf(claim.host) === "alive") return undefined;
  return `${claim.hostName}, which has the VM, does not answer, and this may be the last copy`;
}
