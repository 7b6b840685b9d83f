/** What one host knows about one VM with automatic failover, and what it sends and receives. */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";
import { type Claim, compareClaims, compareGuards, type Guard, type Times, timesOf } from "./claim.ts";

/** `sentAtMs` is the sender's own time. It is not transmitted: the driver pairs each answer with its request. */
export type Request = { readonly claim: Claim; readonly sentAtMs: number } & (
  | /** The owner or its migration's destination asks for a lease. */ { readonly type: "ask" }
  | /** Asks whether the voter would elect a new owner now. Not binding. */ { readonly type: "poll" }
  /** Asks for a vote in `term`. If `generation` equals the claim's, the sender is the owner and wants a new term. */
  | { readonly type: "stand"; readonly term: number; readonly generation: Generation }
);

export type Answer = {
  readonly isYes: boolean;
  /** The highest term in which the host has voted, or that it has seen in a claim. */
  readonly promised: number;
  /** True if the answering host may have forgotten its votes (its journal was lost or repaired). Its answer is ignored. */
  readonly isBlank: boolean;
  /** The answering host's claim, if it is newer than the claim in the request. */
  readonly newer?: Claim;
  /** The voter's signature, if this answer is a vote. The driver makes and checks it. */
  readonly signature?: string;
};

export type Vote = { readonly host: HostId; readonly signature: string };

/** An election that this host has won. It gives this host the right to adopt the VM. */
export type Election = {
  readonly term: number;
  readonly generation: Generation;
  readonly from: HostId;
  readonly votes: readonly Vote[];
};

/** The durable part of the state. If a step changes it, sync it before sending the step's answer and requests. */
export type GuardRecord = {
  readonly claim: Claim;
  /** The highest term in which this host has voted, or that it has seen in a claim. */
  readonly promised: number;
  readonly isBlank: boolean;
  readonly election?: Election;
  /** This host has ended the failover group, and no election is possible any more. */
  readonly isReleased?: true;
  /** The failover group that begins when this host has ended the present one. */
  readonly next?: Guard;
};

/** A poll or a call for votes in progress. `yes`: the voters that agreed. `heard`: all voters that gave a valid answer. */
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
  /** Before this time, this host refuses to vote for a new owner, because a lease that it granted may still be valid. */
  readonly boundUntilMs: number;
  /** The start of this host's lease: when it sent the last lease request that a majority has granted. */
  readonly leaseFromMs: number | undefined;
  /** True if no host can be elected: a majority has confirmed failover `off`, and this host still requests `off`. */
  readonly isDisarmed: boolean;
  /** When this host last renewed its lease by itself, during a pause of the failover (FAILOVER.md §23.11). */
  readonly pausedAtMs: number | undefined;
  /** For each voter: the send time of the newest lease request that it granted for the present claim. */
  readonly grants: Readonly<Record<HostId, number>>;
  /** When this host last asked for a lease with the present claim. */
  readonly askedAtMs: number | undefined;
  /** The highest term that a voter has cited in refusing this host a lease; 0 if none has. */
  readonly refusedFor: number;
  readonly round: Round | undefined;
  /** Since when every poll has reached a majority of the voters; undefined if the last poll did not. */
  readonly reachedSinceMs: number | undefined;
  /** Before this time the host does not poll again, and an owner does not ask for a later term. */
  readonly quietUntilMs: number;
};

/** The state of a host that knows a failover group for the VM, and so has a `record`. */
export type Guarded = GuardState & { readonly record: GuardRecord };

/** What the host's journal and hypervisor say at the time of a step. */
export type Facts = {
  /** The VM's owner and generation according to the journal. */
  readonly journal: { readonly owner: HostId; readonly generation: Generation } | undefined;
  /** The VM was shut down on purpose. */
  readonly isStopped: boolean;
  /**
   * So many voters are shutting down that no majority is left. The guest should keep running, and no host should take
   * over.
   */
  readonly wantsPause: boolean;
  /** The hosts on which this host keeps a replica of the VM, in the order in which they should take over. */
  readonly copies: readonly HostId[];
  /** The destination of a migration from here, from just before the guest is frozen until the migration is over. */
  readonly movingTo: HostId | undefined;
  /**
   * False if this host cannot run the VM under a lease, for example because its fencing process gets no leases. It then
   * asks for no lease, so that another host takes over.
   */
  readonly isFit: boolean;
  /** The generation of a complete replica that this host could start now. It is only needed while `isOwnerSilent`. */
  readonly copy: Generation | undefined;
  /** The failover group in which this host has agreed to vote. Stored before the group began. */
  readonly invited: Pick<Guard, "born" | "number"> | undefined;
};

/** The inputs of one step besides its event: the time, a random number from 0 to 1 (`chance`), and the host's facts. */
export type Moment = { readonly nowMs: number; readonly chance: number; readonly facts: Facts };

/** A request to send; `to` may be this host itself. An answer that comes after a restart of this daemon is dropped. */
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

/** Stores a record with a new claim. Forgets the lease grants and the poll or election that belonged to the old claim. */
export function withClaim(state: GuardState, record: GuardRecord): Guarded {
  const { owner, wish, guard } = record.claim;
  const isSameGuard = state.record !== undefined && compareGuards(guard, state.record.claim.guard) === 0;
  const isDisarmed = state.isDisarmed && isSameGuard && owner === state.self && wish === "off";
  return { ...state, record, isDisarmed, grants: {}, askedAtMs: undefined, refusedFor: 0, round: undefined };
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
  // Every voter stored an invitation before the failover group began. A voter without one has lost its journal, and
  // perhaps votes.
  const isInvited = invited !== undefined && compareGuards(invited, claim.guard) === 0;
  const isBlank = claim.guard.voters.includes(self) && !isInvited;
  return {
    ...withClaim(state, { claim, promised: claim.term, isBlank }),
    // The owner of a new failover group takes its first lease without a grant, so wait as if this host had granted it.
    boundUntilMs: nowMs + timesOf(claim.guard, times).promiseMs,
    leaseFromMs: undefined,
    pausedAtMs: undefined,
  };
}
