/** Extends other commands with the checks and steps for a VM with automatic failover. */

import { toType } from "../../../protocol/command-text.ts";
import { majorityOf } from "../../../protocol/failover/claim.ts";
import { labelObstacle } from "../../../protocol/labels.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { migrationsWhere } from "../../../storage/metadata/journal-queries.ts";
import type { RecoverReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { withRestart } from "./failover-rows.ts";

/** Tells the voters that the VM was shut down. Returns a warning unless a majority confirms. */
export async function toldOff({ failover }: ApiDeps, id: string): Promise<{ notes?: string[] }> {
  if (await failover.told(id)) return {};
  return {
    notes: [
      "a majority of its voters has not confirmed the shutdown yet, so another host may still restart it",
    ],
  };
}

/** Tells the voters that the VM was started. Returns a warning unless a majority confirms. */
export async function toldOn(
  { failover }: ApiDeps,
  { id, name }: { id: string; name: string },
): Promise<string[]> {
  if (await failover.told(id)) return [];
  const show = toType`sojourn show ${name}`;
  return [`failover is not on again until a majority of its voters answers; ${show} names the silent ones`];
}

/**
 * Throws HOST_UNFIT if the VM has automatic failover, and the migration's destination could not run it under a lease.
 */
export async function refuseLeaseless(
  deps: ApiDeps,
  id: string,
  { host, hostName }: { host: string; hostName: string },
): Promise<void> {
  const record = deps.failover.look(id) && (await deps.metadata.domains.get(id));
  if (record === undefined || host === deps.self) return;
  const { obstacle } = await deps.failover.fitness(host, record);
  const { requires } = deps.labels.ofDomain(id, deps.self);
  // A lacked label keeps a host from taking over. The migration has its own rule for labels, which lets a VM go home.
  if (obstacle === undefined || obstacle === labelObstacle(deps.labels.ofHost(host).labels, requires)) return;
  const other = `${toType`sojourn end failover ${record.name}`} turns failover off, so that it can move there`;
  throw new NodeError("HOST_UNFIT", { host: hostName, reasons: [obstacle, other] });
}

/**
 * Throws DOMAIN_GUARDED if a guest here needs a lease: once the daemon has left, the lease expires and the fencing
 * process ends the guest. Throws DAEMON_NEEDED if a VM was handed over, and its destination still needs this daemon.
 */
export async function refuseLeaving({ failover, metadata, self }: ApiDeps): Promise<void> {
  for (const id of failover.domains) {
    const record = await metadata.domains.get(id);
    if (record?.owner !== self || isOffState(record.state)) continue;
    const remedy = `${toType`sojourn migrate ${record.name} HOST`} moves the VM away first`;
    throw new NodeError("DOMAIN_GUARDED", {
      domain: record.name,
      reason: "its guest would be powered off once this daemon has left",
      remedy,
    });
  }
  const domains: string[] = [];
  for (const { domain } of await migrationsWhere(metadata, "isHandedOver"))
    domains.push((await metadata.domains.get(domain))?.name ?? domain);
  if (domains.length > 0) throw new NodeError("DAEMON_NEEDED", { domains, isHandedOver: true });
}

/** Throws DOMAIN_GUARDED if a VM would have no majority of living voters without all of these hosts. */
export function refuseLastVoter(deps: ApiDeps, hosts: readonly string[]): void {
  const { failover, membership, placements, self } = deps;
  for (const id of failover.domains) {
    const { guard } = failover.look(id)!.claim;
    const isLeft = (voter: string): boolean =>
      !hosts.includes(voter) && (voter === self || membership.active().includes(voter));
    const lost = hosts.filter((host) => guard.voters.includes(host)).map((host) => hostNameOf(deps, host));
    if (lost.length === 0 || guard.voters.filter(isLeft).length >= majorityOf(guard)) continue;
    const domain = placements.view(id)?.claim.name;
    // Skip a lost VM that a restore has replaced: its voters still keep its failover group.
    if (domain === undefined) continue;
    throw new NodeError("DOMAIN_GUARDED", {
      domain,
      reason: `without ${lost.join(" and ")} no majority of its voters is up, so no host could run it`,
      remedy: `on its host, ${toType`sojourn protect ${domain} --failover --witness HOST`} chooses other voters; --force revokes the host anyway`,
    });
  }
}

/** Runs `recover` without `--adopt`. If it cannot decide, the advice says whether the voters will fail the VM over. */
export async function recoverGuarded(deps: ApiDeps, query: string): Promise<RecoverReport> {
  const record = await deps.metadata.domains.find(query);
  const look = record && deps.failover.look(record.id);
  const isHeld = look?.role === "holder" && look.isHeld;
  // A guest that was suspended for lack of a lease may only be resumed by a new lease, not by `recover`.
  const report: RecoverReport =
    record !== undefined && isHeld
      ? { domain: record.id, name: record.name, found: [], did: [], decision: "wait", where: deps.hostName }
      : await deps.recovery.recover(query, {});
  const { restart } = withRestart(deps, {
    id: report.domain,
    name: report.name,
    state: "unknown",
    memoryBytes: record?.memoryBytes ?? 0,
  });
  if (restart === undefined || report.decision !== "wait") return report;
  if (restart.takesOver === undefined && !["cut-off", "restarting"].includes(restart.state))
    return { ...report, advice: `${restart.says}. ${report.advice}` };
  const { adoption: _adoption, ...rest } = report;
  const failover = `it has automatic failover: ${[restart.says, restart.remedy ?? []].flat().join("; ")}`;
  // The voters decide in place of the operator. But they do not mend what the advice warns of at its end.
  const [warnings] = report.advice?.match(/WARNING: .*/s) ?? [];
  return { ...rest, advice: warnings === undefined ? failover : `${failover}. ${warnings}` };
}
