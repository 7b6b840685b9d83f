/**
 * Elections: a host finds out that the owner's lease has expired, and asks for votes in a later term. Before that it
 * polls the voters (a pre-vote), which binds them to nothing. A voter that has voted refuses the owner's older term, so
 * votes for a host that cannot win would only disturb the owner.
 */

import type { HostId } from "../messages.ts";
import { type Claim, isMajority, majorityOf, partiesOf, successorsOf } from "./claim.ts";
import { ask, isHolder } from "./owner.ts";
import {
  type Answer,
  type Facts,
  type Guarded,
  idle,
  type Moment,
  type Request,
  type Round,
  type Step,
  sending,
  timesIn,
  withClaim,
} from "./state.ts";

/** Whether this host may restart the VM once the lease has expired. */
export function mayTakeOver({ self, record: { claim } }: Guarded, { copy }: Pick<Facts, "copy">): boolean {
  return (
    claim.wish === "on" && successorsOf(claim).includes(self) && copy !== undefined && copy >= claim.since
  );
}

/** Whether this host has granted no lease for `suspendMs`, the time after which the owner suspends its guest. */
export function isOwnerSilent(state: Guarded, nowMs: number): boolean {
  const { promiseMs, suspendMs } = timesIn(state);
  return nowMs >= state.boundUntilMs - promiseMs + suspendMs;
}

/**
 * While the owner is silent, asks the voters whether they would elect a new owner (a poll). A host that cannot take
 * over polls seldom, only to learn of newer claims.
 */
export function watch(state: Guarded, { nowMs, chance, facts }: Moment): Step {
  const { record, round, quietUntilMs } = state;
  const { claim } = record;
  const { renewMs, promiseMs } = timesIn(state);
  if (!isOwnerSilent(state, nowMs)) return idle(state);
  const isEager = record.isBlank || mayTakeOver(state, facts);
  // Cut the long polling pause short once this host can take over, e.g. after it has checked its replica.
  const isPauseOver = nowMs >= quietUntilMs || (isEager && quietUntilMs - nowMs > 2 * renewMs);
  if (!isPauseOver) return idle(state);
  const isAnswered = round !== undefined && isMajority(claim.guard, round.heard);
  if (round !== undefined && !isAnswered && nowMs < round.request.sentAtMs + renewMs) return idle(state);
  const quietMs = (isEager ? renewMs / 4 : promiseMs) * (1 + chance);
  const reachedSinceMs = isAnswered ? state.reachedSinceMs : undefined;
  return open(
    { ...state, reachedSinceMs, quietUntilMs: nowMs + quietMs },
    { type: "poll", claim, sentAtMs: nowMs },
  );
}

/**
 * Whether this host may ask for votes now: the owner has had time to return, and the hosts before this one in the order
 * of successors have had their turn.
 */
function isTurn(state: Guarded, nowMs: number): boolean {
  const { self, record, boundUntilMs, reachedSinceMs = nowMs } = state;
  const { graceMs, turnMs } = timesIn(state);
  const place = successorsOf(record.claim).indexOf(self);
  return nowMs >= Math.max(boundUntilMs, reachedSinceMs + graceMs) + place * turnMs;
}

/**
 * The owner asks the voters to confirm it in a later term. It needs that after a voter has voted in a failed election,
 * because that voter now refuses leases in the old term.
 */
export function goOn(state: Guarded, { nowMs, chance }: Moment): Step {
  const { claim, promised } = state.record;
  const term = Math.max(promised, state.refusedFor) + 1;
  const quiet = { ...state, quietUntilMs: nowMs + timesIn(state).renewMs * (1 + chance) };
  return open(quiet, { type: "stand", claim, term, generation: claim.generation, sentAtMs: nowMs });
}

function open(state: Guarded, request: Request): Step {
  const round: Round = { request, yes: [], heard: [], promised: state.record.promised };
  const hosts = request.type === "poll" ? partiesOf(request.claim) : request.claim.guard.voters;
  return sending({ ...state, round }, hosts, request);
}

/** Counts the answer to a poll or to a call for votes. */
export function counted(
  state: Guarded,
  { from, request, answer }: { from: HostId; request: Request; answer: Answer },
  moment: Moment,
): Step {
  const { round: before, record } = state;
  const { guard } = record.claim;
  if (before?.request.type !== request.type || before.request.sentAtMs !== request.sentAtMs)
    return idle(state);
  if (answer.isBlank || !guard.voters.includes(from) || before.heard.includes(from)) return idle(state);
  // Ignore late answers: the voter may have lost its journal since, and forgotten its vote.
  if (moment.nowMs - request.sentAtMs > timesIn(state).suspendMs) return idle(state);
  const round: Round = {
    request,
    yes: answer.isYes ? [...before.yes, { host: from, signature: answer.signature ?? "" }] : before.yes,
    heard: [...before.heard, from],
    promised: Math.max(before.promised, answer.promised),
  };
  const reachedSinceMs = state.reachedSinceMs ?? (isMajority(guard, round.heard) ? moment.nowMs : undefined);
  const next = remembering({ ...state, round, reachedSinceMs }, round);
  const agreeing = round.yes.map(({ host }) => host);
  if (!isMajority(guard, agreeing)) return idle(next);
  if (request.type === "stand") return won(next, { request, round }, moment);
  if (isHolder(next, moment.facts) || !mayTakeOver(next, moment.facts)) return idle(next);
  if (!isTurn(next, moment.nowMs)) return idle(next);
  const { claim } = record;
  // The new generation must exceed any that may exist already: a handover adds 1, and a handover that was undone adds 2.
  const generation = Math.max(claim.generation, moment.facts.journal?.generation ?? 0) + (claim.heir ? 3 : 2);
  return open(next, { type: "stand", claim, term: round.promised + 1, generation, sentAtMs: moment.nowMs });
}

/**
 * Restores the right to vote to a voter that may have lost its votes (`isBlank`). The hosts that answered its poll must
 * overlap every possible majority. It then adopts the highest term that they have promised.
 */
function remembering(state: Guarded, { request, heard, promised }: Round): Guarded {
  const { record, startedAtMs } = state;
  const { guard } = record.claim;
  if (!record.isBlank || request.type !== "poll") return state;
  if (request.sentAtMs < startedAtMs + timesIn(state).promiseMs) return state;
  if (heard.length <= guard.voters.length - majorityOf(guard)) return state;
  return { ...state, record: { ...record, isBlank: false, promised: Math.max(record.promised, promised) } };
}

/** After winning an election, claims the VM in the new term and requests a lease. Votes alone grant no lease. */
function won(
  state: Guarded,
  { request, round }: { request: Extract<Request, { type: "stand" }>; round: Round },
  { nowMs, facts }: Moment,
): Step {
  const { self, record } = state;
  const { term, generation } = request;
  const promised = Math.max(record.promised, term);
  if (generation === record.claim.generation) {
    if (!isHolder(state, facts)) return idle(state);
    return ask(withClaim(state, { ...record, promised, claim: { ...record.claim, term } }), nowMs);
  }
  if (!mayTakeOver(state, facts)) return idle(state);
  const { guard, owner: from, copies } = record.claim;
  const others = copies.filter((host) => host !== self);
  const claim: Claim = {
    guard,
    term,
    generation,
    serial: 1,
    owner: self,
    copies: others,
    since: generation,
    wish: "on",
  };
  const election = { term, generation, from, votes: round.yes };
  return ask(withClaim(state, { claim, promised, isBlank: record.isBlank, election }), nowMs);
}
