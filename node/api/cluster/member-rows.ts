/**
 * Lists the hosts of the cluster in the form that the control API returns: their states, their conflicts over VMs, and
 * revoked hosts.
 */

import type { MemberRow, Revocation, WatchEvent } from "../../contract/api.ts";
import type { MemberView } from "../../control/membership/host-membership.ts";
import type { PeerView } from "../../control/peers/peers.ts";
import type { ApiDeps } from "../deps.ts";
import { hostLabelFields } from "../label-rows.ts";
import { hostNameOf } from "../names.ts";
import { wayTo } from "../ways/way-rows.ts";
import { placedState } from "./placed-rows.ts";

/** Returns a row for each host that the member list or gossip names, with this host first. */
export async function memberRows(deps: ApiDeps): Promise<MemberRow[]> {
  const { self, hostName, peers, membership } = deps;
  const own: MemberRow = {
    host: self,
    hostName,
    self: true,
    state: "alive",
    addresses: deps.addresses(),
    domains: await deps.domainCount(),
    freeBytes: await deps.space.freeBytes(),
    incarnation: membership.incarnation,
    ...twiceFacts(membership, self),
    ...hostLabelFields(deps, self),
    seenBy: hostName,
    ageSeconds: 0,
  };
  const views = new Map(membership.views().map((view) => [view.host, view]));
  return [own, ...peers.views().map((peer) => rowOf(deps, peer, views.get(peer.host)))];
}

/** A dead host's own count would include the VMs that other hosts have taken over since. */
function domainsLeftOn({ placements }: ApiDeps, host: string): number {
  return placements.views().filter(({ claim }) => claim.host === host && claim.state !== "gone").length;
}

function rowOf(deps: ApiDeps, peer: PeerView, view: MemberView | undefined): MemberRow {
  const { hostName, membership } = deps;
  const { host, hostName: name, addresses } = peer;
  const common = {
    host,
    hostName: name,
    self: false,
    seenBy: hostName,
    addresses,
    ...hostLabelFields(deps, host),
  };
  if (view === undefined) {
    // This daemon has not heard of the host since it started.
    const stateSeconds = Math.max(0, (Date.now() - deps.startedAtMs) / 1000);
    return { ...common, state: "unknown", stateSeconds, ageSeconds: 0 };
  }
  const now = performance.now();
  const way = wayTo(deps, host);
  const unlisted = deps.placements.unlisted.of(view);
  const accusers = view.accusers.map((host) => hostNameOf(deps, host));
  return {
    ...common,
    state: view.status,
    domains: view.status === "dead" ? domainsLeftOn(deps, host) + unlisted : view.domainCount,
    ...(unlisted > 0 && { unlisted }),
    freeBytes: view.freeBytes,
    ...(view.rttMs === undefined ? {} : { roundTripMs: view.rttMs }),
    ...(way && { way }),
    incarnation: view.incarnation,
    ...twiceFacts(membership, peer.host),
    stateSeconds: (now - view.sinceMs) / 1000,
    ...(accusers.length === 0 ? {} : { accusers }),
    // How long ago this host last received a message from the other one. Other hosts may have heard from it since.
    ageSeconds: (now - (view.heardAtMs ?? view.sinceMs)) / 1000,
  };
}

function twiceFacts(
  membership: ApiDeps["membership"],
  host: string,
): Pick<MemberRow, "isTwice" | "twinAddresses"> {
  return membership.isTwice(host) ? { isTwice: true, twinAddresses: membership.twinAddresses(host) } : {};
}

/**
 * Returns the rows of members and of revoked hosts. Revoked hosts are included, because a user could take a missing
 * host for a failure.
 */
export function listedMembers(deps: ApiDeps, members: readonly MemberRow[]): MemberRow[] {
  const rows = withConflicts(deps, members).map((row): MemberRow => {
    const revoked = revocationOf(deps, row.host);
    return revoked === undefined ? row : { ...row, state: "revoked", revoked };
  });
  const listed = new Set(rows.map(({ host }) => host));
  return [...rows, ...revokedRows(deps).filter(({ host }) => !listed.has(host))];
}

/** Adds to each host's row the names of the VMs that both this host and another one say they own. */
function withConflicts({ placements }: ApiDeps, rows: readonly MemberRow[]): MemberRow[] {
  const quarrels = placements.views().filter(({ others }) => others.length > 0);
  return rows.map((row) => {
    const conflicts = quarrels
      .filter(({ claim, others }) => [claim, ...others].some(({ host }) => host === row.host))
      .map(({ claim }) => claim.name);
    return conflicts.length === 0 ? row : { ...row, conflicts };
  });
}

/**
 * Returns an event for each present conflict over a VM. A client gets these when it begins to watch: a conflict may
 * never change again, so no later event would report it.
 */
export function quarrelEvents({
  placements,
  membership,
}: Pick<ApiDeps, "placements" | "membership">): WatchEvent[] {
  const quarrels = placements.views().filter(({ others }) => others.length > 0);
  return quarrels.map(({ claim, others }) => {
    const { domain, name, host, hostName, generation } = claim;
    return {
      kind: "domain",
      at: new Date().toISOString(),
      domain,
      name,
      host,
      hostName,
      generation,
      state: placedState({ membership }, claim),
      conflict: others.map((other) => other.hostName),
    };
  });
}

/** Returns who revoked the host, and why; undefined if it was not revoked. */
export function revocationOf(
  deps: Pick<ApiDeps, "self" | "hostName" | "peers" | "cluster">,
  host: string,
): Revocation | undefined {
  const revoked = deps.cluster.list()?.revoked().get(host);
  if (revoked === undefined) return undefined;
  const { by, reason } = revoked;
  return { byName: hostNameOf(deps, by), reason };
}

function revokedRows(deps: ApiDeps): MemberRow[] {
  const revoked = deps.cluster.list()?.revoked().values() ?? [];
  return [...revoked].map(({ host, name }) => ({
    host,
    hostName: name,
    self: false,
    state: "revoked",
    addresses: [],
    seenBy: deps.hostName,
    ageSeconds: 0,
    revoked: revocationOf(deps, host)!,
  }));
}
