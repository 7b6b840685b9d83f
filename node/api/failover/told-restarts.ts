/**
 * Tells a host outside a VM's failover group that the VM is about to fail over. Placement records do not say whether a
 * VM has failover, so this host would otherwise advise `recover` for every VM of a lost host.
 */

import type { Api, DomainRow } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { withRestart } from "./failover-rows.ts";

/** Timeout for other hosts' answers. It is short because `status` is called often. */
const ANSWER_MS = 2_000;

/** Returns the failover summary of each VM of `owner` whose failover group includes this host. */
export function restartsOf(deps: ApiDeps, owner: string): Api["restarts"]["result"] {
  return deps.failover.domains.flatMap((id) => {
    const placement = deps.placements.view(id)?.claim;
    if (placement?.host !== owner) return [];
    const { name, memoryBytes } = placement;
    const { restart } = withRestart(deps, { id, name, memoryBytes, state: "unknown" });
    return restart === undefined ? [] : [{ domain: id, restart }];
  });
}

/** Adds the failover summary to the rows of lost hosts' VMs. Asks the live hosts that have their replicas. */
export async function withToldRestarts<Row extends DomainRow>(
  deps: ApiDeps,
  rows: readonly Row[],
): Promise<Row[]> {
  const { self, membership, placements, reader } = deps;
  const isLost = (host: string): boolean =>
    host !== self &&
    (membership.statusOf(host) !== "alive" || deps.cluster.list()?.revoked().has(host) === true);
  const lost = new Set([...new Set(rows.map(({ host }) => host))].filter(isLost));
  if (lost.size === 0) return [...rows];
  const orphans = rows.filter(({ host, restart }) => restart === undefined && lost.has(host));
  const asked = [...Map.groupBy(orphans, ({ host }) => host)].flatMap(([owner, ofOwner]) => {
    const replicas = ofOwner.flatMap(({ id }) => placements.view(id)?.claim.replicas ?? []);
    const hosts = new Set(replicas.map(({ host }) => host).filter((host) => host !== self && !isLost(host)));
    // Ignore the error: `status` will name the host as silent.
    return [...hosts].map((host) =>
      reader.read(host, { method: "restarts", params: { owner } }, ANSWER_MS).catch(() => []),
    );
  });
  const told = new Map((await Promise.all(asked)).flat().map(({ domain, restart }) => [domain, restart]));
  const ids = new Set(orphans.map(({ id }) => id));
  return rows.map((row) => {
    const restart = ids.has(row.id) ? told.get(row.id) : undefined;
    return restart === undefined ? row : { ...row, restart };
  });
}
