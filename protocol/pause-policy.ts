/**
 * How long a guest may stand still for its migration, and how far it is slowed if the rest of its memory would take
 * longer. The migration and its forecast use the same rules.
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
  /** A guest whose predicted pause is longer counts as busy. */
  readonly goalMs: number;
  /** The longest predicted pause with which a guest is frozen, once nothing else helps. */
  readonly acceptedMs: number;
  /** A frozen guest runs on at the source after this time. */
  readonly limitMs: number;
  /** True if the operator has chosen `limitMs` as the longest downtime. */
  readonly isLimitChosen: boolean;
  readonly maySlow: boolean;
  readonly mayRestart: boolean;
};

const GOAL_MS = 1_000;
/** A prediction may be wrong, so it has to stay this far below the limit. */
const SHARE_OF_LIMIT = 0.8;
/** A guest that has to be slowed anyway is slowed until its pause is well within the goal. */
export const SLOWED_SHARE_OF_GOAL = 0.7;
/** A pass makes no progress if it leaves more than this share of the memory that was unsent before it. */
export const STUCK_SHRINK = 0.9;
/** Slowing ends after this many rounds that do not shrink although the guest has its lowest cap. */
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
 * Returns the factor for a slowed guest's CPU time, so that each round halves the unsent memory. `shrink`: the share that
 * the last round left. A round that does not shrink it does not show how fast the guest writes.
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
