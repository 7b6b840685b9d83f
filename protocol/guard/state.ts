/** What one host knows about one guarded domain, and what it sends and receives. */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";
import { type Claim, compareClaims, compareGuards, type Guard, type Times, timesOf } from "./claim.ts";

/** `sentAtMs` is the sender's own time. It is not transmitted: the driver pairs each answer with its request. */
export type Request = { readonly claim: Claim; readonly sentAtMs: number } & (
  | /** The owner or its heir asks for a lease. */ { readonly type: "ask" }
  | /** Would the voter vote for another owner now? It promises nothing. */ { readonly type: "poll" }
  /** Asks for a vote. With the claim's own generation, the owner only wants to go on in a later term. */
  | { readonly type: "stand"; readonly term: number; readonly generation: Generation }
);

export type Answer = {
  readonly isYes: boolean;
  /** The highest term in which the host has voted, or that it has seen in a claim. */
  readonly promised: number;
  /** The host may have forgotten votes, so its answer counts for nothing. */
  readonly isBlank: boolean;
  /** The host's claim, if it is newer than that of the request. */
  readonly newer?: Claim;
  /** The voter's signature, if this answer is a vote. The driver makes and checks it. */
  readonly signature?: string;
};

export type Vote = { readonly host: HostId; readonly signature: string };

/** This host has won the right to adopt the domain. */
export type Election = {
  readonly term: number;
  readonly generation: Generation;
  readonly from: HostId;
  readonly votes: readonly Vote[];
};

/** The durable part of the state. If a step changes it, sync it before sending the step's answer and requests. */
export type GuardRecord = {
  readonly claim: Claim;
  /** Never lower than the claim's term. */
  readonly promised: number;
  readonly isBlank: boolean;
  readonly election?: Election;
  /** This host has ended the guard, and no election is possible any more. */
  readonly isReleased?: true;
  /** The guard that begins when this host has ended the present one. */
  readonly next?: Guard;
};

/** A poll or a call for votes, with the hosts that have said yes, and those whose answers count. */
export type Round = {
  readonly request: Request;
  readonly yes: readonly Vote[];
  readonly heard: readonly HostId[];
  readonly promised: number;
};

export type GuardState = {
  readonly self: HostId;
  readonly times: Times;
  readonly startedAtMs: number;
  readonly record: GuardRecord | undefined;
  /** Until then this host votes for no other owner. */
  readonly boundUntilMs: number;
  /** When this host sent the last ask that a majority has granted. */
  readonly leaseFromMs: number | undefined;
  /** For each host that has granted the present claim: when the newest ask that it granted was sent. */
  readonly grants: Readonly<Record<HostId, number>>;
  /** When this host last asked for a lease with the present claim. */
  readonly askedAtMs: number | undefined;
  /** The highest term for which a voter has refused the present claim; 0 if none has. */
  readonly refusedFor: number;
  readonly round: Round | undefined;
  /** Since when a majority has answered each poll. */
  readonly reachedSinceMs: number | undefined;
  /** Before this time the host does not poll again, and an owner does not ask for a later term. */
  readonly quietUntilMs: number;
};

/** A state with a record. */
export type Guarded = GuardState & { readonly record: GuardRecord };

/** What the host's journal and hypervisor say at the time of a step. */
export type Facts = {
  /** The domain's owner and generation by the journal. */
  readonly journal: { readonly owner: HostId; readonly generation: Generation } | undefined;
  /** The domain was shut down on purpose. */
  readonly isStopped: boolean;
  /** The hosts that get points from this one, in the order in which they should take over. */
  readonly copies: readonly HostId[];
  /** The destination of a migration from here, from just before the guest is frozen until the migration is over. */
  readonly movingTo: HostId | undefined;
  /** True if leases reach the fuse. If not, this host asks for none, so that another host takes over. */
  readonly isFit: boolean;
  /** The generation of a whole copy that this host could start now. It is only needed while `isOwnerSilent`. */
  readonly copy: Generation | undefined;
  /** The guard for which this host has durably agreed to vote before it began. */
  readonly invited: Pick<Guard, "born" | "number"> | undefined;
};

/** `chance` is a random number from 0 to 1. */
export type Moment = { readonly nowMs: number; readonly chance: number; readonly facts: Facts };

/** Requests also go to the host itself. The driver must not pass an answer to a later process of this host. */
export type Send = { readonly to: HostId; readonly request: Request };

export type Step = { readonly state: GuardState; readonly sends: readonly Send[]; readonly answer?: Answer };

export function idle(state: GuardState): Step {
  return { state, sends: [] };
}

export function sending(state: GuardState, hosts: readonly HostId[], request: Request): Step {
  return { state, sends: hosts.map((to) => ({ to, request })) };
}

export function timesIn({ record, times }: Guarded): Times {
  return timesOf(record.claim.guard, times);
}

/** Replaces the record by one with another claim, and drops the grants and the round of the old claim. */
export function withClaim(state: GuardState, record: GuardRecord): Guarded {
  return { ...state, record, grants: {}, askedAtMs: undefined, refusedFor: 0, round: undefined };
}

/** Keeps another host's claim if it is newer than the one that this host has. */
export function learn(state: GuardState, claim: Claim, { nowMs, facts: { invited } }: Moment): Guarded {
  const { record, self, times } = state;
  if (record !== undefined && compareClaims(claim, record.claim) <= 0) return { ...state, record };
  if (record !== undefined && compareGuards(claim.guard, record.claim.guard) === 0)
    return withClaim(state, {
      claim,
      promised: Math.max(record.promised, claim.term),
      isBlank: record.isBlank,
    });
  // A voter that does not remember its invitation has lost its journal, and may have voted before.
  const isInvited = invited !== undefined && compareGuards(invited, claim.guard) === 0;
  const isBlank = claim.guard.voters.includes(self) && !isInvited;
  return {
    ...withClaim(state, { claim, promised: claim.term, isBlank }),
    // The owner of a new guard takes its first lease without a grant, so wait as if this host had granted it.
    boundUntilMs: nowMs + timesOf(claim.guard, times).promiseMs,
    leaseFromMs: undefined,
  };
}
