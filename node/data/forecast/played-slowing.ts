/** Calculates how a guest would be slowed whose pause is too long. The rules are those of the migration itself. */

import {
  type PauseRules,
  SLOWED_SHARE_OF_GOAL,
  STUCK_ROUNDS_MAX,
  STUCK_SHRINK,
  slowingFactor,
} from "../../../protocol/pause-policy.ts";
import type { Forecast } from "../../contract/api.ts";

export type BusyGuest = {
  /** What is left of the memory when passes at the present speed no longer shrink it. */
  restBytes: number;
  /** The fraction of its CPU time that the guest has now, and the lowest to which it can be slowed. */
  cpuShare: number;
  cpuShareMin: number;
  /** How long a pass over so much memory takes. */
  passMs(bytes: number): number;
  pauseMs(restBytes: number): number;
  /** How much memory the guest writes in so much time at its full speed. */
  writtenIn(ms: number): number;
};

/** Until a migration shows otherwise, a guest can be slowed this far: 1 ms in 500, if it keeps one core busy. */
export const CPU_SHARE_MIN = 0.002;
/** Keeps the calculation short whatever the figures are. */
const PASSES_MAX = 100;

export function playSlowing(
  guest: BusyGuest,
  rules: PauseRules,
): { restBytes: number; busy: NonNullable<Forecast["busy"]> } {
  const { passMs, pauseMs, writtenIn, cpuShareMin } = guest;
  const { goalMs, acceptedMs, limitMs, mayRestart } = rules;
  let { restBytes, cpuShare } = guest;
  let [slowedMs, stuckPasses, shrink] = [0, 0, cpuShare < 1 ? 0 : 1];
  const maySlow = rules.maySlow && cpuShareMin < 1;
  for (let pass = 0; maySlow && pass < PASSES_MAX && stuckPasses < STUCK_ROUNDS_MAX; pass++) {
    cpuShare = Math.max(cpuShareMin, cpuShare * slowingFactor(shrink));
    const ms = passMs(restBytes);
    const writtenBytes = writtenIn(ms * cpuShare);
    shrink = writtenBytes / Math.max(1, restBytes);
    slowedMs += ms;
    restBytes = writtenBytes;
    if (pauseMs(restBytes) <= goalMs * SLOWED_SHARE_OF_GOAL)
      return { restBytes, busy: { outcome: "slowed", slowedMs, limitMs } };
    if (cpuShare === cpuShareMin && shrink > STUCK_SHRINK) stuckPasses += 1;
  }
  const otherwise = mayRestart ? "restarts" : "stays";
  return {
    restBytes,
    busy: { outcome: pauseMs(restBytes) <= acceptedMs ? "long-pause" : otherwise, slowedMs, limitMs },
  };
}
