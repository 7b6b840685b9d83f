/** Checks that decide whether a replica needs a recovery point that is not due, as when its VM is off. */

import { toType } from "../../../protocol/command-text.ts";
import { KEEP_MAX } from "../../../protocol/limits.ts";
import type { Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { nameOfPoint } from "../../../protocol/points/messages.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { isReplaced } from "../../../storage/metadata/replaced-vbd.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { Clock } from "../../system/clock.ts";
import type { WithGate } from "../domains/disks/gate/gate.ts";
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

/**
 * Returns why the host's replica must not be overwritten: a disk was replaced, maybe by an older one. Call this before
 * the disks are opened, because closing them records their new identities.
 */
export async function replacedProblem(
  { metadata, domains, nameOf }: WithGate & { metadata: Metadata; nameOf(host: string): Promise<string> },
  { id, name, vbds }: DomainRecord,
  host: string,
): Promise<string | undefined> {
  for (const vbd of await metadata.vbds.list(id)) {
    if (!vbds.some((each) => each.name === vbd.name)) continue;
    // The remedy below would not help here: `protect` refuses a foreign device too.
    await domains.vbds.gate.refuseForeignDevices([vbd]);
    // A crash leaves no identity, and opening the disks records whatever is there. The gate's note outlasts both.
    const isOther =
      (await isReplaced(vbd).catch(() => false)) ||
      (await domains.vbds.gate.examine(vbd)).foreign !== undefined;
    if (!isOther) continue;
    const again = toType`sojourn protect ${name} --on ${await nameOf(host)}`;
    return `another program wrote the disk ${vbd.name}, so the replica may be newer; a start of the VM overwrites the replica, and so does ${again}`;
  }
  return undefined;
}
