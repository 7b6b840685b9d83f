/** Checks that decide whether a replica needs a recovery point that is not due, as when its VM is off. */

import { KEEP_MAX } from "../../../protocol/limits.ts";
import type { Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { nameOfPoint } from "../../../protocol/points/messages.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { Clock } from "../../system/clock.ts";
import type { Schedule } from "./schedule.ts";

export type CheckDeps = {
  clock: Clock;
  /** Returns undefined if the host does not answer. Throws HOST_UNKNOWN. */
  pointsOf(host: string, domain: string): Promise<HeldPoints | undefined>;
};

const CHECK_MS = 60 * 60_000;
/** A host that has not answered is asked again after this time. */
const UNANSWERED_MS = 5 * 60_000;

/** Asks the replica's host, if that is due. Returns true if its replica is not the schedule's point any more. */
export async function hasLostPoint(
  { clock, pointsOf }: CheckDeps,
  schedule: Schedule,
  signal: AbortSignal,
): Promise<boolean> {
  const { domain, host, point } = schedule.record;
  if (clock.nowMs() < (schedule.checkAtMs ?? 0)) return false;
  const held = await untilAborted(pointsOf(host, domain), signal);
  schedule.checkAtMs = clock.nowMs() + (held === undefined ? UNANSWERED_MS : CHECK_MS);
  return held !== undefined && !isSamePoint(held.exact, point);
}

/** Returns the `keep` that covers all points that the host has; 0 if it does not answer. */
export async function pointsCountOf({ pointsOf }: CheckDeps, host: string, domain: string): Promise<number> {
  const { points = [] } = (await pointsOf(host, domain).catch(() => undefined)) ?? {};
  return Math.min(KEEP_MAX, points.filter(({ ownEndUntilMs }) => ownEndUntilMs === undefined).length);
}

/** Whether a host has listed this point as one that can be adopted. */
export function isAmong(point: Point, { points }: HeldPoints): boolean {
  return points.some(
    ({ name, atMs, isChanged }) => name === nameOfPoint(point) && atMs === point.atMs && !isChanged,
  );
}
