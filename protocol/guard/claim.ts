/** What the voters of a guarded domain agree on, and the times of a lease. */

import type { HostId } from "../messages.ts";
import type { Generation } from "../units.ts";

/** The settings of a guard. They never change: the owner ends the guard and begins another one. */
export type Guard = {
  /** The domain's generation when the guard began. */
  readonly born: Generation;
  /** Counts the domain's guards, because several may begin in one generation. */
  readonly number: number;
  /** Three or five hosts. The owner need not be one of them. */
  readonly voters: readonly HostId[];
  /** Multiplies all times of `TIMES`. */
  readonly patience: number;
};

/** An owner's statement about its domain. Every host keeps the newest one that it has seen. */
export type Claim = {
  readonly guard: Guard;
  /** Rises with each election. Within a term, only a handover gives the domain another owner. */
  readonly term: number;
  readonly generation: Generation;
  /** Rises with every other change. */
  readonly serial: number;
  readonly owner: HostId;
  /** The destination of a migration that is about to hand the domain over. It gets a lease, too. */
  readonly heir?: HostId;
  /** The hosts that get points, in the order in which they take over. */
  readonly copies: readonly HostId[];
  /** The generation that began with the last election or with the guard. Older copies may not take over. */
  readonly since: Generation;
  /** `off`: the domain was shut down, and is not restarted. `ended`: the guard is over. */
  readonly wish: "on" | "off" | "ended";
};

/** Durations on a host's own clock. */
export type Times = {
  /** The owner asks for a lease this often. */
  readonly renewMs: number;
  /** The guest is suspended this long after the owner sent the last ask that a majority granted. */
  readonly suspendMs: number;
  /** The fuse ends a guest that still runs this long after that ask. */
  readonly endMs: number;
  /** A voter votes for no other host for this long after its last grant, and after its own start. */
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

/** Positive if `a` is the later guard, 0 if they are the same. */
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

/** All hosts that have to know the claim. */
export function partiesOf(claim: Claim): HostId[] {
  return [...new Set([claim.owner, ...claim.guard.voters, ...successorsOf(claim)])];
}
