/**
 * Shows the replicas of other hosts' VMs in `list`, `show`, `replicas` and `points` as the VMs' own hosts see them. If such a
 * host is lost, the hosts with the copies are asked.
 */

import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { ApiHandlers, DomainRow, Protection, ReplicaRow, ReplicaSummary } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import type { ClusterHealth, ToldHealth } from "../health/cluster-health.ts";
import { domainElsewhere, hostNameOf, isOnLiveHost, rowCalled } from "../names.ts";
import type { CopyCensus, HeldCopies } from "./copy-census.ts";

type Reporting = Pick<ApiHandlers, "list" | "show" | "points">;
type Copies = Pick<ApiHandlers, "replicas" | "purge" | "remove-left-over">;

/** Wraps the `plain` handlers to add the replica states that other hosts report. */
export function toldReplicaHandlers(
  deps: ApiDeps,
  { health, census }: { health: ClusterHealth; census: CopyCensus },
  plain: Reporting & Copies,
): Reporting & Copies {
  const list: Reporting["list"] = async (params, call) => {
    const told = await health.replicated();
    const rows = (await plain.list(params, call)).map((row) => withToldReplicas(row, told));
    return withHeldCopies(deps, census, rows);
  };
  return {
    list,
    show: async (params, call) => {
      const detail = await plain.show(params, call);
      if (detail.host === deps.self) return detail;
      const told = withToldReplicas(detail, await health.replicated(detail.host));
      return (await withHeldCopies(deps, census, [told]))[0]!;
    },
    replicas: async ({ domain }, call) => {
      const isElsewhere = ({ id, host }: DomainRow): boolean =>
        host !== deps.self && deps.placements.view(id)?.claim.host === host;
      const here = domain === undefined ? undefined : await deps.metadata.domains.find(domain);
      if (here !== undefined && (here.owner === deps.self || here.state === "gone"))
        return plain.replicas({ domain: here.id }, call);
      const all = await list({}, { ...call, emit: () => undefined });
      const rows = domain === undefined ? all : [rowCalled(all, here?.id ?? domain, deps.self)];
      const far = rows.filter(isElsewhere);
      const ids = new Set(far.map(({ id }) => id));
      const own =
        far.length === rows.length ? [] : await plain.replicas(here ? { domain: here.id } : {}, call);
      return [
        ...own.filter((row) => !ids.has(row.domain)),
        ...far.flatMap((row) => replicaRowsOf(deps, row)),
      ];
    },
    purge: async (params, call) => {
      const purged = await plain.purge(params, call);
      await census.tellOwner(purged.domain);
      return purged;
    },
    "remove-left-over": async (params, call) => {
      const result = await plain["remove-left-over"](params, call);
      for (const domain of new Set(result.removed.map((file) => file.domain))) await census.tellOwner(domain);
      return result;
    },
    points: async (params, call) => {
      const there = await domainElsewhere(deps, params.domain).catch(() => undefined);
      const told = there && (await health.replicated(there.host)).get(there.id);
      let rows: readonly Protection[];
      try {
        rows = await plain.points(params, call);
      } catch (error) {
        // No host has a point. The VM's host knows whether the first is on its way.
        if (!isOnLiveHost(error) || deps.membership.statusOf(there?.host ?? "") !== "alive") throw error;
        return told?.protection ?? [];
      }
      return rows.map((held) => {
        const copy = told?.protection.find(({ host }) => host === held.host);
        // The report of the VM's host is out of date if it is about an earlier point.
        return copy?.point?.name === held.point?.name ? { ...copy, ...held } : held;
      });
    },
  };
}

function replicaRowsOf(deps: ApiDeps, { id, name, generation, replicas, seenBy }: DomainRow): ReplicaRow[] {
  const hosts = deps.placements.view(id)?.claim.replicas.map(({ host }) => host) ?? [];
  const ids = new Map([deps.self, ...hosts].map((host) => [hostNameOf(deps, host), host]));
  return replicas.map(({ hostName, dirtyBlocks, ageSeconds = 0, ...copy }) => ({
    domain: id,
    name,
    host: ids.get(hostName) ?? hostName,
    hostName,
    generation: copy.generation,
    ownerGeneration: generation,
    ...(dirtyBlocks !== undefined && { dirtyBlocks, dirtyBytes: dirtyBlocks * BLOCK_SIZE_BYTES }),
    seenBy,
    ageSeconds,
  }));
}

/** A lost host has published its replicas' ages long ago, and rounded. So this asks the hosts that have them. */
async function withHeldCopies<Row extends DomainRow>(
  deps: ApiDeps,
  census: CopyCensus,
  rows: readonly Row[],
): Promise<readonly Row[]> {
  const { self, membership, placements } = deps;
  const isLost = ({ host, state }: Row): boolean => host !== self && state === "unknown";
  const copies = rows.filter(isLost).flatMap(({ id }) => {
    return (placements.view(id)?.claim.replicas ?? []).map(({ host }) => ({ id, host }));
  });
  if (copies.length === 0) return rows;
  const living = new Set([self, ...membership.active()]);
  const held = new Map<string, HeldCopies[number]>();
  const ask = async ([host, some]: [string, typeof copies]): Promise<void> => {
    const ids = some.map(({ id }) => id);
    for (const copy of living.has(host) ? await census.listedBy(host, ids) : [])
      held.set(`${copy.domain} ${hostNameOf(deps, host)}`, copy);
  };
  await Promise.all([...Map.groupBy(copies, ({ host }) => host)].map(ask));
  const asHeld = (id: string, replica: ReplicaSummary): ReplicaSummary[] => {
    const { isHeld = true, pointAtMs } = held.get(`${id} ${replica.hostName}`) ?? {};
    if (pointAtMs === undefined) return isHeld ? [replica] : [];
    const { dirtyBlocks: _, ...rest } = replica;
    return [{ ...rest, ageSeconds: Math.max(0, (Date.now() - pointAtMs) / 1000) }];
  };
  return rows.map((row) =>
    isLost(row) ? { ...row, replicas: row.replicas.flatMap((replica) => asHeld(row.id, replica)) } : row,
  );
}

function withToldReplicas<Row extends DomainRow>(row: Row, all: ToldHealth["replicated"]): Row {
  const told = all.get(row.id);
  if (told?.generation !== row.generation || row.protection !== undefined) return row;
  const protection = told.protection.map(withPresentAge);
  // The VM's host publishes a replica's age only now and then.
  const withNewestAge = (replica: ReplicaSummary): ReplicaSummary => {
    const point = protection.find(({ hostName }) => hostName === replica.hostName)?.point;
    if (point === undefined || replica.dirtyBlocks !== undefined) return replica;
    return { ...replica, ageSeconds: Math.min(point.ageSeconds, replica.ageSeconds ?? Infinity) };
  };
  return { ...row, protection, replicas: row.replicas.map(withNewestAge) };
}

function withPresentAge(copy: Protection): Protection {
  const { point } = copy;
  if (point === undefined) return copy;
  return {
    ...copy,
    point: { ...point, ageSeconds: Math.max(0, (Date.now() - Date.parse(point.at)) / 1000) },
  };
}
