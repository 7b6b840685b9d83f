/** The record that each host signs for rolling maintenance. MAINTAIN.md has the rules. */

import type { IfBusy } from "../pause-policy.ts";

/** The steps of one host, in order. `ended`: the run was ended before the host was done. */
export const STEPS = [
  "waiting",
  "locked",
  "copying",
  "draining",
  "servicing",
  "rebooting",
  "checking",
  "returning",
  "done",
  "ended",
] as const;
export type Step = (typeof STEPS)[number];

export const VERDICTS = ["refuse", "wait", "outage", "note"] as const;

export type Failure = { says: string; remedy?: string };

/** A consequence of taking a host down. An order accepts an `outage` or a `note` by its `risk`. */
export type Objection = Failure & { verdict: (typeof VERDICTS)[number]; risk?: string };

/** Tells hosts to service themselves, one after the other. A resume is a new order for the same `run`. */
export type Order = {
  id: string;
  run: string;
  atMs: number;
  hosts: readonly string[];
  /** Members whose silence does not block the run. */
  without: readonly string[];
  /** The risks that the operator has seen in the plan. */
  accepted: readonly string[];
  /** The run stops after this time without progress. */
  timeoutMs: number;
  busy: { downtimeMaxMs?: number; ifBusy?: IfBusy[] };
};

/** One host's part of a run. */
export type Turn = {
  order: string;
  /** The host that gave the order. */
  by: string;
  run: string;
  step: Step;
  /** Names the hook's files. It changes only when a resume repeats a failed hook. */
  attempt: string;
  /** The order's limit. The turn may outlast its order. */
  timeoutMs: number;
  progressAtMs: number;
  /** In `rebooting`: the id of the boot that has to end. */
  bootId?: string | undefined;
  /** The system may have been told to reboot. */
  isRebootAsked?: boolean | undefined;
  /** How often this order has told it so. A restart of the services alone does not change the boot id. */
  rebootRequests?: number | undefined;
  /** The host has exceeded the time limit. It finishes its turn, but the next host does not begin. */
  isLate?: boolean | undefined;
  failure?: Failure | undefined;
  waitsFor?: Failure | undefined;
  /** In a finished turn: what is not as the turn found it, such as a guest that has crashed and was started again. */
  note?: string | undefined;
  vms?: { done: number; all: number } | undefined;
};

export type HostRecord = {
  host: string;
  /** Counts the host's records. It is not a time, so a record from a backup stays older than later ones. */
  seq: number;
  /** The order that this host is handing out now. */
  offered?: Order | undefined;
  /** This host's last order that all of its hosts have accepted. */
  started?: Order | undefined;
  /** The order that this host has accepted and not begun yet, and the host that gave it. */
  accepted?: { order: string; by: string } | undefined;
  turn?: Turn | undefined;
  /** The ids of ended runs, and of orders that a later one has replaced. */
  ended: readonly string[];
};
