/** Finds the replica from which each VM of a lost host is best adopted. */

import { Semaphore } from "../../../storage/queues.ts";
import type { Api } from "../../contract/api.ts";
import { namedHost } from "../../contract/named-host.ts";
import { type Copy, compareCopies, isPassedOver } from "../../control/recovery/copies.ts";
import { listedMembers, memberRows } from "../cluster/member-rows.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";

type Result = Api["best-replicas"]["result"];

const ASKED_AT_ONCE = 4;

export async function bestReplicas(deps: ApiDeps, query: string): Promise<Result> {
  const { placements, recovery } = deps;
  await recovery.knowPlacements();
  const claims = placements.views().map(({ claim }) => claim);
  const members = listedMembers(deps, await memberRows(deps));
  // A new machine may have the name of a revoked one, whose VMs are still to be adopted.
  const revoked = members.find(
    ({ host, hostName, state }) =>
      state === "revoked" && hostName === query && claims.some((claim) => claim.host === host),
  );
  const isHidden = ({ state, hostName }: (typeof members)[number]): boolean =>
    state === "revoked" && members.some((other) => other.state !== "revoked" && other.hostName === hostName);
  const { host, hostName, state } =
    revoked ??
    namedHost(
      members.filter((each) => !isHidden(each)),
      query,
    );
  const slots = new Semaphore(ASKED_AT_ONCE);
  const rowOf = async ({ domain, name }: (typeof claims)[number]): Promise<Result["domains"][number]> => {
    const { copies, silent } = await recovery.copies(domain);
    const best = bestOf(copies.filter((copy) => copy.host !== host));
    const unheard = silent.filter((each) => each !== host).map((each) => hostNameOf(deps, each));
    return { domain, name, ...(best && { replica: replicaOf(deps, domain, best) }), unheard };
  };
  const own = claims.filter((claim) => claim.host === host && claim.state !== "gone");
  const sorted = own.sort((a, b) => (a.name < b.name ? -1 : 1));
  const domains = await Promise.all(sorted.map((claim) => slots.run(() => rowOf(claim))));
  return { host, hostName, state, domains };
}

/** Returns the newest copy that an adoption does not pass over as damaged. */
export function bestOf(copies: readonly Copy[]): Copy | undefined {
  const sound = copies.filter((copy) => !copies.some((other) => isPassedOver(copy, other)));
  return sound.sort((a, b) => compareCopies(b, a))[0];
}

function replicaOf(deps: ApiDeps, domain: string, { host, point, damagedBytes }: Copy) {
  const left = deps.placements.view(domain)?.claim.replicas.find((replica) => replica.host === host);
  const atMs = typeof point === "object" ? point.atMs : left?.atMs;
  return {
    host,
    hostName: hostNameOf(deps, host),
    ...(typeof point === "object" && { point: point.name }),
    ...(atMs !== undefined && { at: new Date(atMs).toISOString() }),
    ...(damagedBytes ? { damagedBytes } : {}),
  };
}
