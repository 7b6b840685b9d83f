/** The ways in which a week fails. Shrinking keeps the kind, so that it does not wander off to another fault. */

import { pause } from "../../harness/waiting.ts";

export const FAULT_KINDS = [
  // A command has exited with 0.
  "wrong-contents",
  "old-result",
  "not-done",
  "no-point",
  "runs-twice",
  "damage-missed",
  // Data is lost.
  "backup-damaged",
  "newer-destroyed",
  "disk-filled",
  "bystander-harmed",
  "damage-spread",
  "point-lost",
  "state-deleted",
  "layer-changed",
  "layer-lost",
  "guest-error",
  // A report is false.
  "false-place",
  "false-settings",
  "false-age",
  "false-advice",
  "false-status",
  "false-alarm",
  "failover-advice",
  "failover-untold",
  "backup-untold",
  "remedy-fails",
  // A step costs too much.
  "reads-all",
  // The operator cannot go on.
  "refused",
  "dead-end",
  "hangs",
  "broken",
] as const;
export type FaultKind = (typeof FAULT_KINDS)[number];

export class Fault extends Error {
  readonly kind: FaultKind;

  constructor(kind: FaultKind, message: string) {
    super(message);
    this.kind = kind;
  }
}

/** Longest time that news takes to reach all hosts, or a dead host to be noticed, on a busy machine. */
const PATIENCE_MS = 20_000;
const POLL_MAX_MS = 500;

/**
 * Repeats `check` while it throws a fault, or an error of a daemon or the system, and returns its result. Throws the
 * last error when the time is over.
 */
export async function eventually<T>(check: () => Promise<T>, timeoutMs: number = PATIENCE_MS): Promise<T> {
  const deadline = performance.now() + timeoutMs;
  for (let waitMs = 20; ; waitMs = Math.min(2 * waitMs, POLL_MAX_MS)) {
    try {
      return await check();
    } catch (error) {
      const mayPass = error instanceof Fault || (error instanceof Error && "code" in error);
      if (!mayPass || performance.now() > deadline) throw error;
    }
    await pause(waitMs);
  }
}

/** How long a command of the week may take. */
export const COMMAND_LIMIT = { ms: 90_000, errorOf: (message: string): Fault => new Fault("hangs", message) };
