/** When a host is emptied, chooses to which other host each of its VMs goes. */

import type { ApiError } from "../errors/control-errors.ts";
import type { HostDifference, PlanRow } from "./api.ts";

/**
 * Maximum number of destinations tried for one VM. One host may refuse because its disk is full, but if this many
 * refuse, the rest probably would too.
 */
export const HOSTS_ASKED_MAX = 5;

/** Errors that are caused by the destination, so that another host may still accept the VM. */
const OF_ONE_HOST: ReadonlySet<string> = new Set([
  "DESTINATION_FULL",
  "DESTINATION_MEMORY",
  "HOST_DEAD",
  "HOST_SERVICED",
  "HOST_TWICE",
  "MIGRATION_FAILED",
  "HOST_UNFIT",
  "MIGRATION_REFUSED",
  "PEER_UNREACHABLE",
]);

/** A guest that is too busy for one link would be slowed again for each other host, and probably in vain. */
export function isOfOneHost({ code, detail }: ApiError): boolean {
  return OF_ONE_HOST.has(code) && detail?.busyRemedy === undefined;
}

/** Whether one of the differences between two hosts keeps the VM from running at the destination. */
export function isUnfit(differences: readonly HostDifference[] = []): boolean {
  return differences.some(({ isFatal }) => isFatal);
}

/** Returns the hosts that would accept a VM. The host that needs the least data comes first. */
export function nearestFirst(plan: readonly PlanRow[]): PlanRow[] {
  return plan
    .filter(
      ({ reachable, refusal, differences }) => reachable && refusal === undefined && !isUnfit(differences),
    )
    .sort((a, b) => a.bytes - b.bytes)
    .slice(0, HOSTS_ASKED_MAX);
}
