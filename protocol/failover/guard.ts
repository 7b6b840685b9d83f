/**
 * The state machine of one host for one VM with automatic failover. Such a VM restarts on another host when its own is
 * lost, and never runs on two (FAILOVER.md). The driver feeds it events, one at a time. After each step it
 *
 * 1. syncs `state.record` if that is another object than before, and drops the whole step if it cannot;
 * 2. sends the answer and the requests;
 * 3. passes `leaseOf(state)` to the fencing process, and adopts the VM if `electionDue` says so.
 */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";
import { type Claim, compareGuards, type Guard, partiesOf, TIMES, type Times, timesOf } from "./claim.ts";
import { counted, goOn, watch } from "./election.ts";
import {
  ask,
  begun,
  ending,
  follow,
  granted,
  isConfirmed,
  isHolder,
  isPresent,
  pausing,
  renew,
} from "./owner.ts";
import {
  type Answer,
  type Election,
  type Facts,
  type Guarded,
  type GuardRecord,
  type GuardState,
  idle,
  learn,
  type Moment,
  type Request,
  type Step,
  sending,
  timesIn,
  withClaim,
} from "./state.ts";
import { answerOf } from "./voter.ts";

export type GuardEvent =
  /** Time has passed, or the facts have changed. */
  | { readonly type: "tick" }
  | { readonly type: "asked"; readonly from: HostId; readonly request: Request }
  | { readonly type: "answered"; readonly from: HostId; readonly request: Request; readonly answer: Answer }
  /** The owner begins a failover group, or replaces the present one. All its voters have durably agreed to vote. */
  | { readonly type: "begin"; readonly guard: Guard }
  | { readonly type: "end" }
  /** The failover group ends without the voters: an operator has adopted the VM on `owner`. */
  | { readonly type: "overrule"; readonly owner: HostId; readonly generation: Generation };

export type Lease = { readonly suspendAtMs: number; readonly endAtMs: number };

/** Returns the state at daemon startup. The time of the last lease grant is lost, so assume that it was just now. */
export function start(
  self: HostId,
  record: GuardRecord | undefined,
  { nowMs, times = TIMES }: { nowMs: number; times?: Times },
): GuardState {
  return {
    self,
    times,
    record,
    startedAtMs: nowMs,
    leaseFromMs: undefined,
    isDisarmed: false,
    pausedAtMs: undefined,
    grants: {},
    askedAtMs: undefined,
    refusedFor: 0,
    round: undefined,
    reachedSinceMs: undefined,
    quietUntilMs: nowMs,
    boundUntilMs: nowMs + timesOf(record?.claim.guard ?? { patience: 1 }, times).promiseMs,
  };
}

export function step(state: GuardState, event: GuardEvent, moment: Moment): Step {
  if (event.type === "asked") return asked(learn(state, event.request.claim, moment), event, moment);
  if (event.type === "begin") return begin(state, event.guard, moment);
  if (!isGuarded(state)) return idle(state);
  switch (event.type) {
    case "tick":
      return tick(state, moment);
    case "answered": {
      const { request, answer } = event;
      if (answer.newer !== undefined) return tick(learn(state, answer.newer, moment), moment);
      if (!isPresent(state, request)) return idle(state);
      return request.type === "ask"
        ? tick(granted(state, event, moment), moment)
        : counted(state, event, moment);
    }
    case "end":
      return mayChange(state, moment.facts) ? tick(ending(state, undefined), moment) : idle(state);
    case "overrule":
      return overrule(state, event, moment);
  }
}

function tick(before: Guarded, moment: Moment): Step {
  const { nowMs, facts } = moment;
  const followed = follow(before, facts);
  if (!isHolder(followed, facts)) return isActive(followed) ? watch(followed, moment) : idle(followed);
  if (!facts.isFit) return idle(followed);
  const state = pausing(followed, moment);
  const renewed = renew(state, nowMs);
  if (renewed.sends.length > 0 || nowMs < state.quietUntilMs) return renewed;
  if (state.refusedFor > 0) return goOn(state, moment);
  return state.record.isBlank ? watch(state, moment) : renewed;
}

function asked(before: Guarded, { from, request }: { from: HostId; request: Request }, moment: Moment): Step {
  const { nowMs, facts } = moment;
  const { state, answer } = answerOf(before, { from, request, nowMs });
  const { self, record } = state;
  // The heir (a migration's destination) asks for a lease only when the owner has just asked. If it asked by itself,
  // its leases would prevent an election after the owner is lost.
  const isCalled = request.type === "ask" && from === record.claim.owner && record.claim.heir === self;
  const mayAsk = isPresent(state, request) && facts.isFit && facts.journal?.owner !== self;
  return { ...(isCalled && mayAsk ? ask(state, nowMs) : idle(state)), answer };
}

function begin(state: GuardState, guard: Guard, moment: Moment): Step {
  const { journal } = moment.facts;
  if (journal?.owner !== state.self || journal.generation !== guard.born) return idle(state);
  if (isGuarded(state) && compareGuards(guard, state.record.claim.guard) <= 0) return idle(state);
  if (!isGuarded(state) || isOver(state, moment.facts))
    return tick(begun(state, { guard, generation: guard.born, since: guard.born }, moment), moment);
  return mayChange(state, moment.facts) ? tick(ending(state, guard), moment) : idle(state);
}

function overrule(
  state: Guarded,
  { owner, generation }: Pick<Claim, "owner" | "generation">,
  moment: Moment,
): Step {
  const { self, record } = state;
  const guard = { ...record.claim.guard, ...nextGuardOf(state, generation) };
  if (compareGuards(guard, record.claim.guard) <= 0) return idle(state);
  const claim: Claim = {
    guard,
    term: 1,
    generation,
    serial: 1,
    owner,
    copies: [],
    since: generation,
    wish: "ended",
  };
  const ended = withClaim(state, {
    claim,
    promised: 1,
    isBlank: false,
    ...(owner === self && { isReleased: true }),
  });
  const others = partiesOf(record.claim).filter((host) => host !== self);
  return sending(ended, others, { type: "poll", claim, sentAtMs: moment.nowMs });
}

export function isGuarded(state: GuardState): state is Guarded {
  return state.record !== undefined;
}

/** Whether this host still has a role in the failover group. If not, it needs no `tick` events. */
export function isActive({ self, record: { claim, isReleased } }: Guarded): boolean {
  if (claim.wish === "ended") return claim.owner === self && isReleased !== true;
  return partiesOf(claim).includes(self);
}

/** Whether the failover group has ended and this host owns the VM, so that the VM may run without a lease. */
export function isOver(
  { self, record: { claim, isReleased } }: Guarded,
  { journal }: Pick<Facts, "journal">,
): boolean {
  if (journal?.owner !== self || claim.wish !== "ended") return false;
  return claim.owner === self ? isReleased === true : claim.generation < journal.generation;
}

/** Whether this host may end or replace the failover group now. */
export function mayChange(state: Guarded, facts: Pick<Facts, "journal" | "movingTo">): boolean {
  const { claim } = state.record;
  const isSettled = claim.heir === undefined && facts.movingTo === undefined;
  return isHolder(state, facts) && isSettled && facts.journal?.generation === claim.generation;
}

/** Returns the id (`born` and `number`) for the VM's next failover group, if that group begins in generation `born`. */
export function nextGuardOf({ record }: GuardState, born: Generation): Pick<Guard, "born" | "number"> {
  return { born, number: Math.max(record?.claim.guard.number ?? 0, record?.next?.number ?? 0) + 1 };
}

/** Returns this process's latest lease, which may have expired; undefined if it never had one. */
export function leaseOf(state: GuardState): Lease | undefined {
  const fromMs = Math.max(state.leaseFromMs ?? -Infinity, state.pausedAtMs ?? -Infinity);
  if (!isGuarded(state) || fromMs === -Infinity) return undefined;
  const { suspendMs, endMs } = timesIn(state);
  return { suspendAtMs: fromMs + suspendMs, endAtMs: fromMs + endMs };
}

/** Returns the won election if this host now has the lease but has not adopted the VM yet; else undefined. */
export function electionDue(state: Guarded, facts: Pick<Facts, "journal">): Election | undefined {
  const { claim, election } = state.record;
  const isAhead = claim.generation > (facts.journal?.generation ?? 0);
  return isAhead && isHolder(state, facts) && isConfirmed(state) ? election : undefined;
}

/**
 * Returns the record to keep after a repair of the journal. The repair may have lost votes that this host gave, so a
 * voter is marked `isBlank`, and its answers do not count for now.
 */
export function repaired({ claim, promised, isReleased }: GuardRecord, self: HostId): GuardRecord {
  return { claim, promised, isBlank: claim.guard.voters.includes(self), ...(isReleased && { isReleased }) };
}
