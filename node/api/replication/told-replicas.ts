/** Shows the replicas of other hosts' VMs in `list`, `show` and `points` as the VMs' own hosts see them. */

import type { ApiHandlers, DomainRow, Protection, ReplicaSummary } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import type { ClusterHealth, ToldHealth } from "../health/cluster-health.ts";
import { domainElsewhere } from "../names.ts";

type Reporting = Pick<ApiHandlers, "list" | "show" | "points">;

/** Wraps the `plain` handlers to add the replica states that other hosts report. */
export function toldReplicaHandlers(deps: ApiDeps, health: ClusterHealth, plain: Reporting): Reporting {
  return {
    list: async (params, call) => {
      const told = await health.replicated();
      return (await plain.list(params, call)).map((row) => withToldReplicas(row, told));
    },
    show: async (params, call) => {
      const detail = await plain.show(params, call);
      return detail.host === deps.self
        ? detail
        : withToldReplicas(detail, await health.replicated(detail.host));
    },
    points: async (params, call) => {
      const there = await domainElsewhere(deps, params.domain).catch(() => undefined);
      const told = there && (await health.replicated(there.host)).get(there.id);
      return (await plain.points(params, call)).map((held) => {
        const copy = told?.protection.find(({ host }) => host === held.host);
        // The report of the VM's host is out of date if it is about an earlier point.
        return copy?.point?.name === held.point?.name ? { ...copy, ...held } : held;
      });
    },
  };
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
