/** An owner that cannot boot its VM stops renewing the failover lease, so that another host is elected. */

import type { FailoverDomain } from "./failover-domain.ts";
import type { FailoverUpkeep } from "./failover-upkeep.ts";
import type { Restarts } from "./restarts.ts";

/**
 * Returns the host that should boot the VM instead of this one; undefined if this host keeps its lease. If no host
 * takes over, this host asks for leases again as soon as it may retry the boot.
 */
export function givesWayTo(
  { restarts, upkeep }: { restarts: Restarts; upkeep: FailoverUpkeep },
  { id, state, read, isHolder }: FailoverDomain,
): string | undefined {
  const claim = state.record?.claim;
  if (!isHolder || claim?.wish !== "on" || read?.record?.state !== "crashed") return undefined;
  const { isExhausted, isUnable } = restarts.look(id);
  if (!isExhausted || !isUnable || read.leavingFor !== undefined) return undefined;
  return claim.copies.find((host) => {
    const fitness = upkeep.fitness(id, host);
    return (
      fitness !== undefined && fitness.obstacle === undefined && (read.pointsOf.get(host) ?? 0) >= claim.since
    );
  });
}
