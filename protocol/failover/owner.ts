/** How a VM's owner updates its claim and renews its lease. The heir (a migration's destination) does the same. */

import type { HostId } from "../messages.ts";
import { type Claim, compareClaims, type Guard, isMajority, majorityOf, partiesOf } from "./claim.ts";
import {
  type Answer,
  type Facts,
  type Guarded,
  type GuardState,
  idle,
  type Moment,
  type Request,
  type Step,
  sending,
  timesIn,
  withClaim,
} from "./state.ts";

/** Whether this host owns the VM by both claim and journal. A won election counts before it is in the journal. */
export function isHolder({ self, record }: Guarded, facts: Pick<Facts, "journal">): boolean {
  const { claim, election, isReleased } = record;
  const { owner, generation = 0 } = facts.journal ?? {};
  if (claim.owner !== self || isReleased) return false;
  return generation >= claim.generation ? owner === self : election?.generation === claim.generation;
}

/** Updates the claim from the journal. A migration's destination (`heir`) becomes the claim's owner after the handover. */
export function follow(state: Guarded, facts: Facts): Guarded {
  const { self, record } = state;
  const { claim } = record;
  const { journal } = facts;
  if (journal?.owner !== self) return state;
  const inherits = claim.heir === self && journal.generation === claim.generation + 1;
  if (!inherits && !(isHolder(state, facts) && journal.generation >= claim.generation)) return state;
  const { heir: _heir, ...rest } = claim;
  const heir = claim.wish === "ended" ? undefined : facts.movingTo;
  const wish =
    claim.wish === "ended" || (claim.wish === "off" && !mayArm(state)) ? claim.wish : wishOf(facts);
  const { copies } = facts;
  const isSame = heir === claim.heir && wish === claim.wish && copies.join() === claim.copies.join();
  if (isSame && journal.generation === claim.generation) return state;
  const next = {
    ...rest,
    owner: self,
    generation: journal.generation,
    serial: claim.serial + 1,
    copies,
    wish,
  };
  return withClaim(state, { ...record, claim: heir === undefined ? next : { ...next, heir } });
}

function wishOf({ isStopped, wantsPause }: Facts): Claim["wish"] {
  return isStopped || wantsPause ? "off" : "on";
}

/**
 * Whether failover may be turned back on. While it was paused, this host granted itself leases, perhaps before a daemon
 * restart. The voters' promise not to elect another host must outlast the last of those leases.
 */
function mayArm({ leaseFromMs, pausedAtMs = -Infinity }: Guarded): boolean {
  return leaseFromMs !== undefined && leaseFromMs >= pausedAtMs;
}

/** Renews the lease without the voters while the failover is paused. */
export function pausing(state: Guarded, { nowMs, facts }: Moment): Guarded {
  return facts.wantsPause && state.isDisarmed ? { ...state, pausedAtMs: nowMs } : state;
}

/** Asks for a lease once per `renewMs`. All VMs ask at the same times, so that their requests share a message. */
export function renew(state: Guarded, nowMs: number): Step {
  const { renewMs } = timesIn(state);
  const { askedAtMs } = state;
  const isDue = askedAtMs === undefined || Math.floor(nowMs / renewMs) > Math.floor(askedAtMs / renewMs);
  return isDue ? ask(state, nowMs) : idle(state);
}

export function ask(state: Guarded, nowMs: number): Step {
  const { claim } = state.record;
  return sending({ ...state, askedAtMs: nowMs }, partiesOf(claim), { type: "ask", claim, sentAtMs: nowMs });
}

/** Handles an answer to this host's request for a lease. Extends the lease once a majority of the voters has granted it. */
export function granted(
  state: Guarded,
  { from, request, answer }: { from: HostId; request: Request; answer: Answer },
  moment: Moment,
): Guarded {
  const { claim, next } = state.record;
  if (!answer.isYes) {
    const isOutvoted = answer.promised > claim.term && claim.guard.voters.includes(from);
    return isOutvoted ? { ...state, refusedFor: Math.max(state.refusedFor, answer.promised) } : state;
  }
  const grants = {
    ...state.grants,
    [from]: Math.max(state.grants[from] ?? request.sentAtMs, request.sentAtMs),
  };
  const newestFirst = claim.guard.voters.flatMap((voter) => grants[voter] ?? []).toSorted((a, b) => b - a);
  const fromMs = newestFirst[majorityOf(claim.guard) - 1];
  if (fromMs === undefined) return { ...state, grants };
  const isDisarmed = claim.wish === "off" && claim.owner === state.self;
  const leased = { ...state, grants, isDisarmed, leaseFromMs: Math.max(state.leaseFromMs ?? fromMs, fromMs) };
  if (claim.wish !== "ended" || !isHolder(state, moment.facts)) return leased;
  if (next !== undefined) return begun(state, { ...claim, guard: next }, moment);
  return { ...leased, record: { ...state.record, isReleased: true } };
}

/** Whether a majority of the voters has granted a lease for the present claim. */
export function isConfirmed({ record, grants }: Guarded): boolean {
  return isMajority(record.claim.guard, Object.keys(grants));
}

/**
 * Begins a failover group. The owner takes its first lease without asking. That is safe, because a voter that hears of
 * a new group elects no other host for `promiseMs`.
 */
export function begun(
  state: GuardState,
  { guard, generation, since }: Pick<Claim, "guard" | "generation" | "since">,
  { nowMs, facts }: Moment,
): Guarded {
  const owned = { owner: state.self, generation, since, copies: facts.copies, wish: wishOf(facts) };
  const claim = { ...owned, guard, term: 1, serial: 1 };
  return { ...withClaim(state, { claim, promised: 1, isBlank: false }), leaseFromMs: nowMs };
}

/** Proposes to end the failover group. The VM still needs its lease until a majority agrees. */
export function ending(state: Guarded, next: Guard | undefined): Guarded {
  const { next: _next, ...record } = state.record;
  const claim: Claim = { ...record.claim, serial: record.claim.serial + 1, wish: "ended" };
  return withClaim(state, { ...record, claim, ...(next && { next }) });
}

export function isPresent({ record }: Guarded, { claim }: Request): boolean {
  return compareClaims(claim, record.claim) === 0;
}
