/**
 * Turns automatic failover on and off for this host's VMs, and changes its settings. A `Guard` is a VM's failover
 * group: its voters and their timing.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { compareGuards, type Guard, TIMES, timesOf } from "../../../protocol/failover/claim.ts";
import { isGuarded, isOver, mayChange, nextGuardOf } from "../../../protocol/failover/guard.ts";
import { isConfirmed } from "../../../protocol/failover/owner.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { wordsOf } from "../../errors/peer-words.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverDomain } from "./failover-domain.ts";
import type { FailoverLink, Fitness } from "./failover-link.ts";
import type { LeaseFeed } from "./lease-feed.ts";

export type ChangeDeps = FailoverDeps & { link: FailoverLink; feed: LeaseFeed };
export type FailoverRequest = Pick<Guard, "voters" | "patience">;

/**
 * Creates or replaces the VM's failover group; `wish` is the requested one. The caller runs one change at a time.
 * Throws RESTART_REFUSED, DOMAIN_GUARDED.
 */
export async function beginGuard(
  deps: ChangeDeps,
  domain: FailoverDomain,
  wish: FailoverRequest,
): Promise<void> {
  const { leases, feed, nowMs, self } = deps;
  const record = await ownRecord(deps, domain);
  const obstacle = await leases().obstacle(record);
  if (obstacle !== undefined) throw refused(record, obstacle, "nothing was changed");
  const present = presentGuard(domain);
  const isSame =
    present?.patience === wish.patience && present.voters.toSorted().join() === wish.voters.toSorted().join();
  if (isSame && domain.state.record?.claim.wish !== "ended") return;
  if (present !== undefined) {
    // Wait until a majority has confirmed the current failover group: the voters need its invitations for that, and the
    // new invitations overwrite them.
    const isHeard = await domain.until(
      () => isGuarded(domain.state) && isConfirmed(domain.state),
      TIMES.renewMs,
    );
    refuseUnsettled(deps, domain, record);
    if (!isHeard) throw unanswered(record, "this host cannot reach a majority of its voters");
  }
  await deps.mayRun(record.id);
  const guard = { ...wish, ...nextGuardOf(domain.state, record.generation) };
  await Promise.all(
    guard.voters.filter((host) => host !== self).map((host) => invite(deps, { host, record, guard })),
  );
  // A different `patience` (the factor on all timeouts) changes the length of the lease. End the old failover group
  // first, so that the fencing process learns the new length before the voters do.
  if (present !== undefined && present.patience !== wish.patience) await endGuard(deps, domain);
  const { suspendMs, endMs } = timesOf(guard);
  await feed.leavingAlone(record.id, async () => {
    if (presentGuard(domain) === undefined)
      await leases().guard(record, { suspendAtMs: nowMs() + suspendMs, endAtMs: nowMs() + endMs });
    await domain.act({ type: "begin", guard });
  });
  const hasBegun = (): boolean => {
    const { state } = domain;
    return isGuarded(state) && compareGuards(state.record.claim.guard, guard) === 0 && isConfirmed(state);
  };
  if (!(await domain.until(hasBegun, suspendMs)))
    throw unanswered(record, "its new voters have not confirmed the change yet");
}

/** Turns automatic failover off. Does nothing if it is not on for this VM. Throws DOMAIN_GUARDED. */
export async function endGuard(deps: ChangeDeps, domain: FailoverDomain): Promise<void> {
  const record = await ownRecord(deps, domain);
  const present = presentGuard(domain);
  if (present === undefined) return;
  refuseUnsettled(deps, domain, record);
  await domain.act({ type: "end" });
  if (!(await domain.until(() => presentGuard(domain) === undefined, timesOf(present).suspendMs)))
    throw unanswered(record, "failover can be turned off only when a majority of its voters answers");
  await deps.feed.feed();
}

/**
 * Returns the VM's current failover group; undefined if it has none, or if failover has ended and this host needs no
 * lease.
 */
export function presentGuard({ state, read }: FailoverDomain): Guard | undefined {
  if (!isGuarded(state) || (read !== undefined && isOver(state, read))) return undefined;
  return state.record.claim.guard;
}

/** Asks whether the host could run the VM under a lease. If the host does not answer, `obstacle` says so. */
export async function fitnessOf(
  { link, nameOf }: ChangeDeps,
  host: string,
  record: DomainRecord,
): Promise<Fitness> {
  try {
    const { obstacle, ...fitness } = await link.fitness(host, record);
    return obstacle === undefined ? fitness : { obstacle: wordsOf(nameOf(host), obstacle) };
  } catch (error) {
    return { obstacle: silenceOf(error, nameOf(host)) };
  }
}

async function ownRecord({ self, nameOf }: ChangeDeps, domain: FailoverDomain): Promise<DomainRecord> {
  await domain.act();
  const record = domain.read?.record;
  if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: domain.id });
  if (record.owner !== self)
    throw new NodeError("DOMAIN_ELSEWHERE", { domain: record.name, host: nameOf(record.owner) });
  return record;
}

function refuseUnsettled(
  { feed, nameOf, self }: ChangeDeps,
  domain: FailoverDomain,
  record: DomainRecord,
): void {
  const { state, lendingTo: movingTo } = domain;
  if (!isGuarded(state)) return;
  const { owner } = state.record.claim;
  const facts = {
    domain: record.name,
    remedy: `${toType`sojourn show ${record.name}`} says more; nothing was changed`,
  };
  if (owner !== self)
    throw new NodeError("DOMAIN_GUARDED", {
      ...facts,
      reason: `its voters have elected ${nameOf(owner)} to run it`,
    });
  if (!mayChange(state, { journal: record, movingTo }))
    throw new NodeError("DOMAIN_GUARDED", { ...facts, reason: "a migration is handing the VM over" });
  if (domain.isPaused || !feed.hasLease(record.id, TIMES.renewMs))
    throw unanswered(record, "this host cannot reach a majority of its voters");
}

async function invite(
  { link, nameOf }: ChangeDeps,
  { host, record, guard }: { host: string; record: DomainRecord; guard: Guard },
): Promise<void> {
  try {
    await link.invite(host, record.id, guard);
  } catch (error) {
    const other = toType`sojourn protect ${record.name} --failover --witness HOST`;
    throw refused(
      record,
      silenceOf(error, nameOf(host)),
      `all voters have to be up for this; ${other} chooses another one`,
    );
  }
}

/** Turns the error of a failed request to the host `name` into a sentence for the user. */
export function silenceOf(error: unknown, name: string): string {
  return `${name} cannot take part in its failover: ${wordsOf(name, messageOf(error))}`;
}

function refused({ name }: DomainRecord, reason: string, remedy: string): NodeError {
  return new NodeError("RESTART_REFUSED", { domain: name, reason, remedy });
}

function unanswered({ name }: DomainRecord, reason: string): NodeError {
  const adopt = toType`sojourn recover ${name} --adopt --reason TEXT`;
  return new NodeError("DOMAIN_GUARDED", {
    domain: name,
    reason,
    remedy: `bring the voters up; if they are lost for good, ${adopt} lets it run here without them`,
  });
}
