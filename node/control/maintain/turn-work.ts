/** The actions that a host's turn consists of. `api/maintain/` implements them, and so does the simulation. */

import type { Answer } from "../../../protocol/maintain/lock.ts";
import type { Failure, Objection, Order, Turn } from "../../../protocol/maintain/records.ts";

export type HookState =
  | { kind: "not-begun" }
  | { kind: "running"; wait: Failure }
  | { kind: "succeeded"; wantsReboot: boolean }
  | { kind: "failed"; failure: Failure };

/** Runs the hook, and reboots the machine. */
export type Machine = {
  bootId(): string;
  hasHook(): boolean;
  hookState(turn: Turn): Promise<HookState>;
  /** Starts the hook, unless this attempt has begun or was forbidden. The hook outlives the daemon. */
  startHook(turn: Turn): Promise<void>;
  /** Makes sure that a hook which has not begun never does. */
  forbidHook(turn: Turn): Promise<void>;
  /** Returns the programs that forbid a reboot for now. */
  inhibitors(): Promise<readonly Failure[]>;
  /** Resolves when the system has accepted the request. */
  reboot(): Promise<void>;
};

export type Watch = {
  signal: AbortSignal;
  /** Call this whenever data has moved, or a VM has finished. */
  onProgress(vms: { done: number; all: number }): void;
};

/** An action may be repeated at any time. It returns what keeps it from finishing; nothing if it has finished. */
type Outcome = Promise<readonly Objection[]>;

export type TurnWork = {
  /** Sends this host's record to every member, and stores theirs. The answers include this host's own. */
  poll(): Promise<ReadonlyMap<string, Answer>>;
  /** Whether the host still has the right to have this one serviced. */
  allows(host: string): boolean;
  copyAhead(order: Order, watch: Watch): Outcome;
  drain(order: Order, watch: Watch): Outcome;
  /** Whether a VM has started or arrived since the drain. */
  hasRunningVms(): Promise<boolean>;
  /** Looks for other guests, and for work that needs this host. */
  lastCheck(order: Order): Outcome;
  /** Compares the findings of `doctor` with those after the drain. */
  examine(): Outcome;
  /**
   * Ends the maintenance state, and puts the VMs back as the turn found them. `order` is undefined if the run was ended.
   * An objection with the verdict `note` is no obstacle: it names what has changed.
   */
  bringHome(turn: Turn, order: Order | undefined, watch: Watch): Outcome;
};
