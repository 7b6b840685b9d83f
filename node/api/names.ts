/** Finds VMs and hosts by the names or ids that users type, and returns the names of hosts for messages. */

import type { DomainRow } from "../contract/api.ts";
import { namedHost } from "../contract/named-host.ts";
import { refuseOlderState } from "../control/recovery/older-state.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { ApiDeps } from "./deps.ts";

/** The daemon components that `hostNameOf` needs to turn a host's id into its name. */
export type Names = Pick<ApiDeps, "self" | "hostName"> & { peers: Pick<ApiDeps["peers"], "nameOf"> };

export function hostNameOf({ self, hostName, peers }: Names, host: string): string {
  return host === self ? hostName : peers.nameOf(host);
}

/**
 * Finds this host or another member by its name or id. Throws HOST_UNKNOWN, and HOST_AMBIGUOUS if the text fits
 * several of them.
 */
export function hostCalled(
  { self, hostName, peers }: Pick<ApiDeps, "self" | "hostName" | "peers">,
  query: string,
) {
  return namedHost([{ host: self, hostName, self: true }, ...peers.views()], query);
}

/**
 * Returns the id of a VM on this host. Throws DOMAIN_UNKNOWN, and DOMAIN_ELSEWHERE with the other host's name. The
 * caller may also name a generation, a number that grows with each move of the VM. If the VM has moved since, throws
 * GENERATION_PASSED.
 */
export async function domainHere(
  { metadata, peers, placements, membership, recovery, self }: ApiDeps,
  query: string,
  generation?: number,
): Promise<string> {
  const record = await metadata.domains.find(query);
  if (record !== undefined && generation !== undefined && record.generation !== generation) {
    const facts = { domain: record.name, asked: generation, generation: record.generation };
    throw new NodeError("GENERATION_PASSED", facts);
  }
  if (record?.owner === self) return record.id;
  const placement = placements.find(query)?.claim;
  const id = record?.id ?? placement?.domain;
  if (id !== undefined && placement?.host === self) {
    const nameOf = (host: string): string => peers.nameOf(host);
    const laterStay = placements.laterStay.bind(placements);
    await refuseOlderState({ self, metadata, nameOf, laterStay }, id);
  }
  const elsewhere = (domain: string, host: string, hostName = peers.nameOf(host)): NodeError => {
    const status = membership.statusOf(host);
    // An excluded host need not wait until it finds the members dead: they take none of its commands.
    const isLost =
      !membership.isMember(host) || status === "dead" || (status !== "alive" && recovery.isExcluded());
    return new NodeError("DOMAIN_ELSEWHERE", { domain, host: hostName, ...(isLost && { isLost }) });
  };
  // The VM may have moved on since it left this host.
  if (placement !== undefined && placement.domain === id && placement.generation > (record?.generation ?? 0))
    throw elsewhere(placement.name, placement.host, placement.hostName);
  if (record !== undefined) throw elsewhere(record.name, record.owner);
  throw new NodeError("DOMAIN_UNKNOWN", { query });
}

/**
 * Finds a VM in a list by its id or name. This host's own VM comes first, and a removed one last. Throws
 * DOMAIN_UNKNOWN, and DOMAIN_AMBIGUOUS if two other hosts have VMs of this name.
 */
export function rowCalled(rows: readonly DomainRow[], query: string, self: string): DomainRow {
  const named = rows.filter(({ name }) => name === query);
  const choices = [
    rows.filter(({ id }) => id === query),
    named.filter(({ host }) => host === self),
    named.filter(({ state }) => state !== "gone"),
    named,
  ];
  const [found, ...others] = choices.find(({ length }) => length > 0) ?? [];
  if (found === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  if (others.length === 0) return found;
  const matches = [found, ...others].map(({ id, hostName }) => `${id} (on ${hostName})`);
  throw new NodeError("DOMAIN_AMBIGUOUS", { query, matches });
}

/** Whether the error says that a live host has the VM. */
export function isOnLiveHost(error: unknown): boolean {
  const { code, detail } = nodeErrorOf(error);
  return code === "DOMAIN_ELSEWHERE" && !(detail as { isLost?: boolean } | undefined)?.isLost;
}

/** Finds a VM that another live host has. Returns undefined for every other VM, and for an unknown one. */
export async function liveOwner(deps: ApiDeps, query: string): Promise<DomainElsewhere | undefined> {
  const isElsewhere = await domainHere(deps, query).then(() => false, isOnLiveHost);
  return isElsewhere ? domainElsewhere(deps, query) : undefined;
}

/** A VM on another host. `host` is the id of that host. */
export type DomainElsewhere = { id: string; name: string; host: string };

/**
 * Finds a VM that another member has, according to the latest news. Returns undefined if the VM is on this host or was
 * removed, if no host is known to have it, or if several hosts claim it. Throws DOMAIN_AMBIGUOUS if two VMs have this
 * name.
 */
export async function domainElsewhere(
  { metadata, peers, placements, self }: ApiDeps,
  query: string,
): Promise<DomainElsewhere | undefined> {
  const found = await metadata.domains.find(query);
  if (found?.owner === self) return undefined;
  // Ignore the record of a removed VM, because another VM may have the same name now.
  const record = found?.state === "gone" ? undefined : found;
  const byId = placements.view(query);
  const named = byId === undefined ? placements.named(query) : [byId];
  const ids = new Set([
    ...(record === undefined ? [] : [record.id]),
    ...named.map(({ claim }) => claim.domain),
  ]);
  if (ids.size > 1) throw new NodeError("DOMAIN_AMBIGUOUS", { query, matches: [...ids] });
  const [id] = ids;
  const view = id === undefined ? undefined : placements.view(id);
  if (id === undefined || (view !== undefined && view.others.length > 0)) return undefined;
  const isNewer = record === undefined || (view !== undefined && view.claim.generation >= record.generation);
  const host = isNewer ? view?.claim.host : record.owner;
  if (host === undefined || !peers.views().some((peer) => peer.host === host)) return undefined;
  return { id, name: view?.claim.name ?? record?.name ?? query, host };
}
