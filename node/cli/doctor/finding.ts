/** One result of `sojourn doctor`, and the function with which checks run other programs. */

import { runProgram } from "../../system/run.ts";

export const RUN_TIMEOUT_MS = 5_000;

/** `ok`: it works. `limited`: it works, but with a disadvantage. `missing`: a feature does not work. */
export type FindingState = "ok" | "limited" | "missing";

export type Finding = {
  /** The subject of the check, in one or two words. */
  what: string;
  state: FindingState;
  /** The result of the check. */
  found: string;
  /** The functions of Sojourn that fail or work less well because of this result; absent if all is well. */
  costs?: string;
  remedy?: string;
  /** True if the daemon cannot run until this is repaired. */
  isNeeded?: boolean;
};

/**
 * Runs a program that ends by itself, and returns its output. Returns undefined if the program fails or cannot be
 * started.
 */
export type Run = (command: string, args: readonly string[]) => Promise<string | undefined>;

export const run: Run = (command, args) =>
  // Close inherited descriptors: another check may have LevelDB's files open.
  runProgram(command, args, { timeoutMs: RUN_TIMEOUT_MS, closesDescriptors: true }).catch(() => undefined);
