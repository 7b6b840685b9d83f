/** The control API's methods for the cluster itself, such as inviting and revoking hosts. */

import { postCopies } from "../../../storage/metadata/journal-queries.ts";
import type { Api, ApiHandlers, InvitationRow } from "../../contract/api.ts";
import { callerName } from "../../contract/caller-name.ts";
import type { Cluster } from "../../control/cluster/cluster.ts";
import { type Invitation, invitationId } from "../../control/cluster/invitations.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { refuseLastVoter } from "../failover/failover-commands.ts";
import type { ClusterHealth } from "../health/cluster-health.ts";
import { hostCalled, hostNameOf } from "../names.ts";
import { admittedRow, octets } from "./operator-methods.ts";

/**
 * How long an invitation is valid if the user does not say. An hour is enough to walk to the other machine,
 * and a lost token soon expires.
 */
const EXPIRES_MS = 60 * 60_000;
/**
 * How long an old cluster secret stays valid if the user does not say. A host that was switched off overnight knows
 * only the old secret. If it comes back within a day, it can still connect, and then gets the new secret.
 */
const OVERLAP_MS = 24 * 60 * 60_000;

type Methods = "invite" | "invitations" | "withdraw" | "join" | "admitted" | "revoke" | "rotate-secret";

export function clusterHandlers(deps: ApiDeps, health: ClusterHealth): Pick<ApiHandlers, Methods> {
  const { cluster, hostCluster, self, hostName } = deps;
  const id = (): string => {
    const known = cluster.id;
    if (known === undefined) throw new NodeError("CLUSTER_NONE", {});
    return known;
  };
  return {
    invite: async ({ expiresMs = EXPIRES_MS, uses = 1, admin }, { caller }) => {
      const invitation = await hostCluster.invite({
        expiresMs,
        uses,
        madeBy: callerName(caller),
        ...(admin && { isAdmin: admin }),
      });
      const { expiresAtMs, relays = [], ...rest } = invitation;
      const through = relays.length > 0 && { relays: relays.map((relay) => hostNameOf(deps, relay)) };
      return {
        ...rest,
        ...through,
        cluster: id(),
        host: self,
        expiresAt: new Date(expiresAtMs).toISOString(),
        uses,
      };
    },
    invitations: () => {
      id();
      return cluster.invitations().map(invitationRow);
    },
    withdraw: async ({ invitation }) => ({ withdrawn: await cluster.withdraw(invitation) }),
    join: async ({ token, admin }, { caller }) => {
      await hostCluster.join(token, admin && { adminBy: callerName(caller) });
      return { cluster: id(), host: self, hostName, members: cluster.members().length };
    },
    admitted: ({ host }) => {
      id();
      const under = cluster.list()!.admittedUnder(hostCalled(deps, host).host);
      return under.map((member) => admittedRow(deps, member));
    },
    revoke: (params) => {
      id();
      return revoke(deps, health, params);
    },
    "rotate-secret": async ({ overlapMs = OVERLAP_MS }) => {
      const { epoch, othersEndAtMs } = await cluster.rotateSecret(overlapMs);
      return { epoch, othersEndAt: new Date(othersEndAtMs).toISOString() };
    },
  };
}

async function revoke(
  deps: ApiDeps,
  health: ClusterHealth,
  {
    host: query,
    reason = "no reason given",
    withAdmitted = false,
    force = false,
    signed = [],
  }: Api["revoke"]["params"],
): Promise<Api["revoke"]["result"]> {
  const { cluster, peers, recovery, self } = deps;
  const gone = revokedAs(cluster, query);
  if (gone !== undefined && !cluster.members().some(({ name }) => name === query)) {
    const earlier = { byName: hostNameOf(deps, gone.by), reason: gone.reason };
    if (withAdmitted) {
      const reason = `${gone.name} was revoked already, by ${earlier.byName}: revoke the hosts that it had admitted one by one`;
      throw new NodeError("USAGE", { reason });
    }
    const members = cluster.members().length;
    return { host: gone.host, hostName: gone.name, members, domains: domainsOf(deps, [gone.host]), earlier };
  }
  const { host } = hostCalled(deps, query);
  if (host === self)
    throw new NodeError("USAGE", { reason: "a host cannot revoke itself: run this on another member" });
  const name = peers.nameOf(host);
  await recovery.knowPlacements();
  const wasExcluded = recovery.isExcluded();
  // `force` must work all the same, or a stolen host could prevent its revocation with a lie.
  if (wasExcluded && !force) {
    const reason = `the cluster no longer admits this host, so its members may never hear of this: run it on a member. If ${name} is stolen, and has revoked this host, add --force`;
    throw new NodeError("USAGE", { reason });
  }
  const admitted = (withAdmitted ? cluster.list()!.admittedUnder(host) : []).map((member) => member.host);
  // `cluster.revoke` refuses to exclude this host. A refusal here would advise --force, which does not help then.
  const hosts = admitted.includes(self) ? [host] : [host, ...admitted];
  const domains = domainsOf(deps, hosts);
  if (!force) {
    refuseDomains(domains);
    await refuseSources(deps, health, hosts);
    refuseLastVoter(deps, hosts);
  }
  const before = cluster.members().filter((member) => member.host !== host);
  await cluster.revoke(host, { reason, withAdmitted, signed: signed.map(octets) });
  const after = new Set(cluster.members().map((member) => member.host));
  const excluded = before.filter((member) => !after.has(member.host)).map((member) => member.name);
  return {
    host,
    hostName: name,
    members: after.size,
    domains,
    excluded,
    ...(wasExcluded && { wasExcluded }),
  };
}

function invitationRow(invitation: Invitation): InvitationRow {
  const { madeAtMs, madeBy, expiresAtMs, usesLeft } = invitation;
  return {
    id: invitationId(invitation),
    ...(invitation.isAdmin && { isAdmin: true }),
    ...(madeAtMs === undefined ? {} : { madeAt: new Date(madeAtMs).toISOString() }),
    ...(madeBy === undefined ? {} : { madeBy }),
    expiresAt: new Date(expiresAtMs).toISOString(),
    usesLeft,
  };
}

function revokedAs(cluster: Cluster, query: string) {
  const revoked = [...(cluster.list()?.revoked().values() ?? [])];
  return revoked.find(({ host, name }) => host === query || name === query);
}

/** Throws USAGE if a VM still fetches blocks from one of these hosts. Other hosts say so only of a silent source. */
async function refuseSources(deps: ApiDeps, health: ClusterHealth, hosts: readonly string[]): Promise<void> {
  const names = hosts.map((host) => hostNameOf(deps, host));
  const own = (await postCopies(deps.metadata)).find(({ source }) => hosts.includes(source));
  health.refresh();
  const told = (await health.forStatus()).wants.find(
    ({ code, host }) => code === "SOURCE_SILENT" && names.some((name) => name === host),
  );
  const [vm, source] = own ? [own.name, hostNameOf(deps, own.source)] : [told?.domain, told?.host];
  if (vm === undefined) return;
  const reason = `${vm} is in post-copy from ${source}, and would never get the blocks that it lacks: let its migration finish. If ${source} is lost for good, add --force`;
  throw new NodeError("USAGE", { reason });
}

type LeftDomain = { name: string; hostName: string; copies: string[] };

/** Throws HOST_HAS_DOMAINS if there are VMs. Names those of all hosts, because --force overrides it for all. */
function refuseDomains(domains: readonly LeftDomain[]): void {
  if (domains.length === 0) return;
  const described = domains.map(({ name, hostName, copies }, index) => {
    const isOfNextHost = index > 0 && hostName !== domains[index - 1]!.hostName;
    const replicas = copies.length === 0 ? "no replica elsewhere" : `replicas: ${copies.join(", ")}`;
    return `${isOfNextHost ? `and ${hostName} has ` : ""}${name} (${replicas})`;
  });
  throw new NodeError("HOST_HAS_DOMAINS", { host: domains[0]!.hostName, domains: described });
}

/** Returns the VMs that these hosts say they have, host by host, each with the other hosts that have a copy. */
function domainsOf(deps: ApiDeps, hosts: readonly string[]): LeftDomain[] {
  const all = deps.placements.views().map(({ claim }) => claim);
  const claims = hosts.flatMap((host) => all.filter((claim) => claim.host === host));
  return claims.map(({ name, host, replicas }) => ({
    name,
    hostName: hostNameOf(deps, host),
    copies: replicas
      .filter((replica) => !hosts.includes(replica.host))
      .toSorted((a, b) => b.generation - a.generation)
      .map((replica) => hostNameOf(deps, replica.host)),
  }));
}
