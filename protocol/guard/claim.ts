/** Claims and lease times of a guarded domain: one that restarts on another host if its own host is lost (GUARD.md). */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";

/**
 * The settings under which a domain restarts by itself. They never change: to get other settings, the owner ends this
 * guard and begins a new one.
 */
export type Guard = {
  /** The domain's generation when the guard began. */
  readonly born: Generation;
  /** The sequence number of this guard among the domain's guards. Several may begin in one generation. */
  readonly number: number;
  /** The three or five hosts that grant leases and elect a new owner. The owner need not be one of them. */
  readonly voters: readonly HostId[];
  /** The factor by which all durations in `TIMES` are multiplied for this domain. */
  readonly patience: number;
};

/** An owner's statement about its domain. Every host keeps the newest one that it has seen. */
export type Claim = {
  readonly guard: Guard;
  /** Rises with each election. Within a term, only a handover gives the domain another owner. */
  readonly term: number;
  readonly generation: Generation;
  /** Rises whenever the owner changes the claim without an election, so that hosts can tell which claim is newer. */
  readonly serial: number;
  readonly owner: HostId;
  /** The destination of a migration that is about to hand the domain over. It gets a lease, too. */
  readonly heir?: HostId;
  /** The hosts that keep a fresh copy of the domain, in the order in which they take over if the owner is lost. */
  readonly copies: readonly HostId[];
  /**
   * A host may take over only with a copy of this generation or a later one. It is the generation that the last
   * election began, or else the one in which the guard began.
   */
  readonly since: Generation;
  /** `off`: no host takes over, because the domain was shut down or its failover is paused. `ended`: the guard is over. */
  readonly wish: "on" | "off" | "ended";
};

/** The durations that govern leases and elections. Each host measures them on its own clock. */
export type Times = {
  /** The owner asks for a lease this often. */
  readonly renewMs: number;
  /** The guest is suspended this long after the owner sent its last lease request that a majority granted. */
  readonly suspendMs: number;
  /** The fuse (a separate process) kills a guest that still runs this long after the last granted lease request. */
  readonly endMs: number;
  /** After a voter has granted a lease, or has started, it refuses for this long to vote for a new owner. */
  readonly promiseMs: number;
  /** Each host with a copy asks for votes this much later than the one before it in `copies`. */
  readonly turnMs: number;
  /** A host asks for votes only after it has reached the voters for this long, so that the owner can reconnect first. */
  readonly graceMs: number;
};

export const TIMES: Times = {
  renewMs: 2_000,
  suspendMs: 12_000,
  endMs: 16_000,
  promiseMs: 25_000,
  turnMs: 2_000,
  graceMs: 8_000,
};

export const PATIENCE_MAX = 10;
export const VOTERS_MAX = 5;

export function timesOf({ patience }: Pick<Guard, "patience">, times: Times = TIMES): Times {
  return {
    renewMs: times.renewMs * patience,
    suspendMs: times.suspendMs * patience,
    endMs: times.endMs * patience,
    promiseMs: times.promiseMs * patience,
    turnMs: times.turnMs * patience,
    graceMs: times.graceMs * patience,
  };
}

type GuardName = Pick<Guard, "born" | "number">;

/** Orders two guards by age: positive if `a` began later than `b`, 0 if they are the same guard. */
export function compareGuards(a: GuardName, b: GuardName): number {
  return a.born - b.born || a.number - b.number;
}

/** Positive if `a` is the newer claim, 0 if they are the same. */
export function compareClaims(a: Claim, b: Claim): number {
  return (
    compareGuards(a.guard, b.guard) || a.term - b.term || a.generation - b.generation || a.serial - b.serial
  );
}

export function majorityOf({ voters }: Pick<Guard, "voters">): number {
  return Math.floor(voters.length / 2) + 1;
}

export function isMajority(guard: Pick<Guard, "voters">, hosts: readonly HostId[]): boolean {
  return guard.voters.filter((voter) => hosts.includes(voter)).length >= majorityOf(guard);
}

/** The hosts that may take over, best first. During a handover, the owner and the heir have the newest state. */
export function successorsOf({ owner, heir, copies }: Claim): HostId[] {
  return [...new Set([...(heir === undefined ? [] : [owner, heir]), ...copies])];
}

/** Returns all hosts that have to know the claim: the owner, the voters, and the hosts that may take over. */
export function partiesOf(claim: Claim): HostId[] {
  return [...new Set([claim.owner, ...claim.guard.voters, ...successorsOf(claim)])];
}
