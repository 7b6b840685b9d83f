/** Says how up to date a VM's replicas on other hosts are, and why one lags. */

import { nameOfPoint } from "../../../protocol/points/messages.ts";
import type { Protection } from "../../contract/api.ts";
import type { ReplicaStatus } from "../../ipc/data-side.ts";
import { formatSize } from "../../system/sizes.ts";
import { hostNameOf, type Names } from "../names.ts";

/** If replication is failing, a replica counts as late once its next recovery point is overdue by this long. */
const FAILING_PATIENCE_MS = 60_000;

export function replicationRows(names: Names, looks: readonly ReplicaStatus[] = []): readonly Protection[] {
  return looks.map((look) => {
    const {
      host,
      everyMs,
      point,
      problem,
      isLast,
      sentBytesPerSecond: _rate,
      behindBytes: _behind,
      isRefused: _isRefused,
      ...told
    } = look;
    const behindBytes = behindBytesOf(look);
    const late = lateText(look);
    return {
      host,
      hostName: hostNameOf(names, host),
      everySeconds: everyMs / 1000,
      ...told,
      ...(point && { point: pointOf({ name: nameOfPoint(point), atMs: point.atMs }) }),
      ...(behindBytes !== undefined && { behindBytes }),
      ...(isLast && { isLast }),
      ...(late !== undefined && { late }),
      ...(late !== undefined && problem !== undefined && { isFailing: true }),
    };
  });
}

/**
 * Returns how many bytes the replica is behind; undefined if unknown. The count is not trusted while replication fails,
 * because the guest may be writing to an untracked disk.
 */
export function behindBytesOf(look: ReplicaStatus): number | undefined {
  const { isLast, problem, behindBytes } = look;
  if (isLast) return 0;
  if (problem !== undefined) return undefined;
  return behindBytes === 0 && lateText(look) !== undefined ? undefined : behindBytes;
}

export function pointOf({ name, atMs }: { name: string; atMs: number }): NonNullable<Protection["point"]> {
  return { name, at: new Date(atMs).toISOString(), ageSeconds: Math.max(0, (Date.now() - atMs) / 1000) };
}

/** Compares the guest's write rate with the link's rate: "it writes 31 Mbit/s, the link takes 18". */
export function ratesText(writtenBytesPerSecond: number, sentBytesPerSecond: number): string {
  const megabits = (bytes: number): number => Number(((bytes * 8) / 1e6).toPrecision(bytes < 12.5e6 ? 2 : 3));
  return `it writes ${megabits(writtenBytesPerSecond)} Mbit/s, the link takes ${megabits(sentBytesPerSecond)}`;
}

/**
 * Returns why the replica is late, if it is. Sending a recovery point takes time, so an age of up to two intervals is
 * not late, unless the point fails.
 */
function lateText(look: ReplicaStatus): string | undefined {
  const { everyMs, point, problem, isLast, leftBytes, behindBytes, sentBytesPerSecond } = look;
  if (look.isRefused && !isLast) return problem;
  const ageMs = Date.now() - (point?.atMs ?? 0);
  const patienceMs = problem === undefined ? everyMs : Math.min(everyMs, FAILING_PATIENCE_MS);
  if (isLast || (point !== undefined && ageMs <= everyMs + patienceMs)) return undefined;
  if (problem !== undefined) return problem;
  if (look.comparison !== undefined) return "the replica is being compared";
  const left = leftBytes === undefined ? "" : `, with ${formatSize(leftBytes)} left`;
  if (point === undefined) return `the first replica is being made${left}`;
  const writtenBytesPerSecond = ((behindBytes ?? 0) * 1000) / ageMs;
  // Blame the link only if the guest writes at least half as fast as the link sends.
  if (sentBytesPerSecond === undefined || writtenBytesPerSecond < sentBytesPerSecond / 2)
    return `the next recovery point takes longer than the interval${left}`;
  return `${ratesText(writtenBytesPerSecond, sentBytesPerSecond)}${left}`;
}
