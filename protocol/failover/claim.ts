/** Ownership claims and lease durations for automatic failover (FAILOVER.md). */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";

/**
 * A failover group: the voters and timing of one VM's automatic failover. They never change: to get other settings, the
 * owner ends this group and begins a new one.
 */
export type Guard = {
  /** The VM's generation when the failover group began. */
  readonly born: Generation;
  /** The sequence number of this group among the VM's failover groups. Several may begin in one generation. */
  readonly number: number;
  /** The three or five hosts that grant leases and elect a new owner. The owner need not be one of them. */
  readonly voters: readonly HostId[];
  /** The factor by which all durations in `TIMES` are multiplied for this VM. */
  readonly patience: number;
};

/** An owner's statement of who owns the VM and who may take over. Every host keeps the newest one that it has seen. */
export type Claim = {
  readonly guard: Guard;
  /** Rises with each election. Within a term, only a handover gives the VM another owner. */
  readonly term: number;
  readonly generation: Generation;
  /** Rises whenever the owner changes the claim without an election, so that hosts can tell which claim is newer. */
  readonly serial: number;
  readonly owner: HostId;
  /** The destination of a migration that is about to hand the VM over. It gets a lease, too. */
  readonly heir?: HostId;
  /** The hosts that keep a replica of the VM, in the order in which they take over if the owner is lost. */
  readonly copies: readonly HostId[];
  /**
   * The oldest replica generation that may take over: the one that the last election began, or else the one in which
   * the failover group began.
   */
  readonly since: Generation;
  /**
   * The failover mode that the owner requests. `off`: no host takes over, because the VM was shut down or its failover
   * is paused. `ended`: the failover group is dissolved.
   */
  readonly wish: "on" | "off" | "ended";
};

/** The durations that govern leases and elections. Each host measures them on its own clock. */
export type Times = {
  /** The owner asks for a lease this often. */
  readonly renewMs: number;
  /** The guest is suspended this long after the last granted lease request was sent. */
  readonly suspendMs: number;
  /** The fencing process kills a guest that still runs this long after the last granted lease request. */
  readonly endMs: number;
  /** A voter refuses to elect a new owner for this long after granting a lease, or after starting up. */
  readonly promiseMs: number;
  /** Each host with a replica asks for votes this much later than the one before it in `copies`. */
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

/** Orders two failover groups by age: positive if `a` began later than `b`, 0 if they are the same group. */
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

/**
 * The hosts that may take over, best first. During a handover, the owner and the migration's destination (`heir`) have
 * the newest state.
 */
export function successorsOf({ owner, heir, copies }: Claim): HostId[] {
  return [...new Set([...(heir === undefined ? [] : [owner, heir]), ...copies])];
}

/** Returns all hosts that have to know the claim: the owner, the voters, and the hosts that may take over. */
export function partiesOf(claim: Claim): HostId[] {
  return [...new Set([claim.owner, ...claim.guard.voters, ...successorsOf(claim)])];
}
