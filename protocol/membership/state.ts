/**
 * The types of `step`, which runs membership: its state, the events that change the state, the effects that follow,
 * and what it needs from its caller.
 */

import type { MembershipConfig } from "./config.ts";
import type { Member, MemberTable, Random } from "./member-table.ts";
import type {
  Accusation,
  HostDescription,
  HostId,
  MemberStatus,
  MembershipMessage,
  Update,
} from "./messages.ts";
import type { Lives } from "./twins.ts";
import type { UpdateQueue } from "./update-queue.ts";

export type MembershipContext = {
  readonly config: MembershipConfig;
  /** The time by a clock that never goes back. Only differences matter. */
  readonly nowMs: number;
  /**
   * Returns random numbers from 0 to below 1, from a seeded generator: the same seed and events give the same
   * effects.
   */
  readonly random: Random;
  /** Signs with this host's key, SIGNATURE_SIZE bytes. Ed25519 is deterministic, so `step` stays a pure function. */
  readonly sign: (bytes: Uint8Array) => Uint8Array;
  /**
   * Whether `host` is on the member list, is not revoked, and signed `bytes`. Called only for updates that would change
   * a belief. The driver prefixes the bytes with the cluster's id, here and in `sign`, so that no record of another
   * cluster passes.
   */
  readonly verify: (host: HostId, bytes: Uint8Array, signature: Uint8Array) => boolean;
  /**
   * Records with a higher version number are refused. The numbers begin with the time in milliseconds, and this limit
   * is the current time plus a day, so a host whose clock is far ahead is refused and named.
   */
  readonly incarnationMax?: number;
  /**
   * A version number based on the current time. The next record uses it if the present number exceeds `incarnationMax`,
   * which happens when a fast clock has been set back.
   */
  readonly incarnationNow?: number;
};

/** The names of the timers. Setting a timer again replaces it. There are no more suspicion timers than members. */
export type MembershipTimer =
  | "probe"
  | "probe-timeout"
  | "gossip"
  | "exchange"
  | "reconnect"
  | "join"
  | "refute"
  | "announce"
  | "leave"
  | `relay:${number}`
  | `suspicion:${HostId}`;

export type MembershipEvent =
  /**
   * Starts membership. `incarnation` is the version number of this host's record. It must be higher than all earlier
   * ones: use the time in milliseconds, or a stored number + 1. If it is too low all the same, this host raises it
   * once the cluster reports the earlier record.
   */
  | { type: "start"; incarnation: number; life: string; description: HostDescription }
  /** The member table saved before a restart. Only entries with valid signatures count. */
  | { type: "restore"; updates: readonly Update[] }
  /**
   * Hosts to ask for the cluster's state. They are asked at once, and repeatedly as long as this host knows no other
   * member.
   */
  | { type: "join"; seeds: readonly HostId[] }
  /** A new connection: both hosts compare their states. */
  | { type: "connected"; host: HostId }
  /**
   * A connection was lost, or the host cannot be reached. Probe it as soon as possible; if it is being probed, ask
   * other hosts without waiting for its answer.
   */
  | { type: "unreachable"; host: HostId }
  /** This host's name, addresses, free space or number of VMs has changed. */
  | { type: "announce"; description: HostDescription }
  | { type: "leave" }
  /** The host was revoked: forget it at once. From now on `verify` must refuse it. */
  | { type: "remove"; host: HostId }
  /** A decoded message. The connection authenticated `from`, which is on the member list. */
  | { type: "received"; from: HostId; message: MembershipMessage }
  | { type: "timer-fired"; timer: MembershipTimer };

export type MembershipEffect =
  /** The message may be lost, and the driver must not wait for it: unreachable hosts are expected here. */
  | { type: "send"; to: HostId; message: MembershipMessage }
  | { type: "set-timer"; timer: MembershipTimer; afterMs: number }
  /**
   * A member's status changed. `from` is undefined for a new member, `to` for a forgotten one; if both are equal,
   * only its record changed. `by` are the accusers if `to` is suspect or dead, including this host if its own probe
   * failed.
   */
  | {
      type: "changed";
      host: HostId;
      from: MemberStatus | undefined;
      to: MemberStatus | undefined;
      by: readonly HostId[];
    }
  /**
   * Other hosts said that this host is suspect or dead, and it refuted that with a new record. `incarnation` is the
   * version number of the new record. The driver logs and counts this.
   */
  | { type: "refuted"; incarnation: number; by: readonly HostId[] }
  /** `peer` did something that no honest host does. Log its name; drop its connection if it continues. */
  | { type: "offence"; peer: HostId; offence: Offence }
  /** Another live daemon uses this host's key. Both run the same VMs, so one has to stop. */
  | { type: "twin" }
  /** The other members were told that this host leaves the cluster, so its connections may be closed. */
  | { type: "left" };

export type Offence =
  /** The peer relayed a record of `host`, or an accusation by `host`, that `host` did not sign. */
  | { kind: "forged"; host: HostId }
  /** The peer signed two different records with one version number. All hosts keep the same one of them. */
  | { kind: "contradiction" }
  /** The peer relayed a record of `host` with a version number above `incarnationMax`. */
  | { kind: "future-dated"; host: HostId; incarnation: number }
  /** The peer reported a new host, but the table is full (`membersMax`) and has no dead member to drop. */
  | { kind: "flood"; host: HostId };

export type Probe = {
  readonly sequence: number;
  readonly target: Member;
  /**
   * The version number of the member's record when it was probed. If the member has a newer record at the end, the
   * probe says nothing about it.
   */
  readonly incarnation: number;
  readonly sentAtMs: number;
  readonly timeoutMs: number;
  /** True once `helpers` were asked to probe the member too. A helper's entry turns true when it sends a nack. */
  indirect: boolean;
  readonly helpers: Map<HostId, boolean>;
  answered: boolean;
};

/** A probe that this host makes because `asker` requested it. */
export type Relay = { readonly asker: HostId; readonly sequence: number; readonly target: HostId };

/**
 * What this host knows about the members. `step` owns this state and changes it in place; other code only reads it.
 * `phase` is `idle` before the start and after this host has left the cluster, and `leaving` while this host
 * announces that it leaves.
 */
export type MembershipState = {
  readonly self: HostId;
  phase: "idle" | "running" | "leaving";
  /** This host's own record. */
  own: Update | undefined;
  lives: Lives | undefined;
  /**
   * The highest version number in a record of this host that this daemon did not sign: it is from an earlier run, or
   * from a second daemon with the same key.
   */
  outdoneBy: number;
  readonly table: MemberTable;
  readonly queue: UpdateQueue;
  gossipArmed: boolean;
  /** This host's own health score: 0 is healthy, a higher number is worse. */
  awareness: number;
  sequence: number;
  probe: Probe | undefined;
  /** Members to probe next, out of turn: suspects, and those whose connection was lost. */
  looks: HostId[];
  readonly relays: Map<number, Relay>;
  seeds: readonly HostId[];
  joinRetryMs: number;
  /** When this host will next compare its state with a random member's. */
  exchangeAtMs: number;
  refutedAtMs: number;
  /** Accusations against this host whose refutation is delayed by the rate limit. */
  unrefuted: { readonly accusations: readonly Accusation[]; readonly peer: HostId } | undefined;
  announcedAtMs: number;
  /** A description to announce once `announceIntervalMs` has passed. */
  unannounced: HostDescription | undefined;
};

export type MembershipStep = readonly [MembershipState, readonly MembershipEffect[]];

/** One call of `step` in progress. It is passed to the helper functions, which add effects. */
export type Stepping = {
  readonly state: MembershipState;
  readonly context: MembershipContext;
  readonly effects: MembershipEffect[];
};

export function setTimer({ effects }: Stepping, timer: MembershipTimer, afterMs: number): void {
  effects.push({ type: "set-timer", timer, afterMs });
}

/** Number of active hosts, this one included. */
export function hostCount({ table }: MembershipState): number {
  return table.active.length + 1;
}
