/**
 * Failover metrics that depend on other hosts: their free memory, the test boots of their replicas, and whether they
 * answer.
 */

import type { DomainRow, MetricFamily, StatusProblem } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import type { FailoverNotices } from "../failover/failover-notices.ts";
import { memoryNeeds } from "../failover/failover-problems.ts";
import { withRestart } from "../failover/failover-rows.ts";
import { gauge } from "../metric-family.ts";
import { type TriedCopies, untriedRestarts } from "../trials/tried-copies.ts";

/** `domains` are this host's own VMs. */
export async function takeoverFamilies(
  parts: ApiDeps,
  {
    domains,
    tried,
    failovers,
  }: { domains: readonly DomainRow[]; tried: TriedCopies; failovers: Pick<FailoverNotices, "open"> },
): Promise<MetricFamily[]> {
  const restarted = new Set((await failovers.open()).map(({ domain }) => domain));
  return [
    gauge(
      "restart_unacknowledged",
      "1 if the VM has failed over to another host and no operator has acknowledged that; absent otherwise",
      domains.filter(({ id }) => restarted.has(id)).map(({ name }) => [{ domain: name }, 1]),
    ),
    gauge(
      "restart_memory_lacks_bytes",
      "the memory that that host lacks to boot all VMs which it would take over from this one",
      memoryNeeds(domains).map(({ host, neededBytes, freeBytes }) => [
        { host },
        Math.max(0, neededBytes - freeBytes),
      ]),
    ),
    gauge(
      "restart_copy_untried",
      "1 if the VM would fail over to a replica on that host which was never tried; absent otherwise",
      (await untried(parts, domains, tried)).map(({ domain, host }) => [{ domain: domain!, host: host! }, 1]),
    ),
    gauge(
      "restart_waits",
      "1 if the VM's host is silent and no other one may take over; absent otherwise. Its voters and the hosts with a replica report it",
      [...waitingNames(parts)].map((domain) => [{ domain }, 1]),
    ),
  ];
}

async function untried(
  parts: ApiDeps,
  domains: readonly DomainRow[],
  tried: TriedCopies,
): Promise<StatusProblem[]> {
  // Listing the test boots means asking other hosts, so do it only if a VM is ready to fail over.
  if (!domains.some(({ restart }) => restart?.state === "ready")) return [];
  return untriedRestarts({ domains, tried: await tried.all(), self: parts.self });
}

/** Returns the names of the VMs that wait for a silent host. That host cannot report them itself. */
function waitingNames(parts: ApiDeps): Set<string> {
  const names = new Set<string>();
  for (const id of parts.failover.domains) {
    const claim = parts.placements.view(id)?.claim;
    // Skip a lost VM that has since been restored or given up.
    if (claim === undefined) continue;
    const { name, memoryBytes } = claim;
    const { restart } = withRestart(parts, { id, name, memoryBytes, state: "unknown" });
    if (restart?.state === "waits") names.add(name);
  }
  return names;
}
