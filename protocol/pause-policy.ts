/**
 * Limits a migration's downtime, and decides how much to throttle a guest that would exceed the limit. The migration
 * and its forecast use the same rules.
 */

/** What may be done with a guest that writes memory faster than the link carries it. `stay` allows nothing. */
export const IF_BUSY = ["slow", "restart", "stay"] as const;
export type IfBusy = (typeof IF_BUSY)[number];

/** The operator's settings, from the host's configuration or from one migration's options. */
export type PauseSettings = {
  readonly freezeTimeoutMs: number;
  readonly downtimeMaxMs?: number;
  readonly ifBusy?: readonly IfBusy[];
};

export type PauseRules = {
  /** The target downtime. A guest whose predicted downtime is longer counts as busy. */
  readonly goalMs: number;
  /** The longest predicted downtime that is accepted as a last resort. */
  readonly acceptedMs: number;
  /** The hard limit of the downtime. After it, the guest is resumed at the source. */
  readonly limitMs: number;
  /** True if the operator has chosen `limitMs` as the longest downtime. */
  readonly isLimitChosen: boolean;
  readonly maySlow: boolean;
  readonly mayRestart: boolean;
};

const GOAL_MS = 1_000;
/** The predicted downtime may use only this fraction of the limit, because predictions can be wrong. */
const SHARE_OF_LIMIT = 0.8;
/** Once a guest is throttled, throttling aims for this fraction of the target downtime. */
export const SLOWED_SHARE_OF_GOAL = 0.7;
/** A memory pass counts as stuck if more than this fraction of the unsent memory remains after it. */
export const STUCK_SHRINK = 0.9;
/** Throttling gives up after this many stuck rounds at the guest's lowest CPU cap. */
export const STUCK_ROUNDS_MAX = 3;

export function pauseRulesOf({
  freezeTimeoutMs,
  downtimeMaxMs,
  ifBusy = ["slow"],
}: PauseSettings): PauseRules {
  const limitMs = downtimeMaxMs ?? freezeTimeoutMs;
  const acceptedMs = limitMs * SHARE_OF_LIMIT;
  return {
    goalMs: downtimeMaxMs === undefined ? Math.min(GOAL_MS, acceptedMs) : acceptedMs,
    acceptedMs,
    limitMs,
    isLimitChosen: downtimeMaxMs !== undefined,
    maySlow: ifBusy.includes("slow"),
    mayRestart: ifBusy.includes("restart"),
  };
}

/**
 * Returns the factor to apply to the guest's CPU cap, so that each round halves the unsent memory. `shrink` = unsent
 * after / unsent before the last round. A stuck round hides the guest's write rate, so it gets a fixed factor.
 */
export function slowingFactor(shrink: number): number {
  if (shrink > STUCK_SHRINK) return 0.25;
  return shrink > 0.6 ? 0.5 / shrink : 1;
}

/** Returns why these choices cannot be combined; undefined if they can. */
export function conflictIn(ifBusy: readonly IfBusy[]): string | undefined {
  if (ifBusy.length === 0) return "must name slow, restart, both, or stay";
  const isMixed = ifBusy.includes("stay") && ifBusy.some((choice) => choice !== "stay");
  return isMixed ? "stay excludes slow and restart" : undefined;
}
