/** Decides which recovery points of a replica are kept, and what they are called (POINTS.md §22.5). */

import type { Point } from "../messages.ts";
import type { Generation } from "../units.ts";
import { nameOfPoint } from "./messages.ts";

/**
 * A version of a replica's disks: a recovery point (a snapshot of the running VM), or without `point`, the end of
 * `generation`.
 *
 * `ownEndUntilMs` says until when to keep a version that no other host may have: this host's last one as the VM's
 * owner, or one that the owner has lost.
 */
export type State = { generation: Generation; point?: Point; ownEndUntilMs?: number };

/** How long a former owner keeps its last state of the disks after another host has adopted the VM. */
export const OWN_END_KEPT_MS = 7 * 24 * 3_600_000;

/** Returns the name that users see: `7.412` for point 412 of generation 7, and `7.end` for the end of generation 7. */
export function nameOfState({ generation, point }: State): string {
  return point === undefined ? `${generation}.end` : nameOfPoint(point);
}

/**
 * Whether both are the same recovery point. Compares their times too, because a host restored from a backup reuses
 * point numbers.
 */
export function isSamePoint(one: Point | undefined, other: Point | undefined): boolean {
  if (one === undefined || other === undefined) return false;
  return one.generation === other.generation && one.number === other.number && one.atMs === other.atMs;
}

/**
 * Whether the sender has reverted to an older state, as after a restore from a backup. Point numbers only rise within a
 * generation, so `next.number <= held.number` shows this.
 */
export function isSetBack(held: Point | undefined, next: Point): boolean {
  return held?.generation === next.generation && held.number >= next.number && !isSamePoint(held, next);
}

/** Whether the state is the point with this generation and number, or an earlier state. */
export function isUpTo({ generation, point }: State, last: Pick<Point, "generation" | "number">): boolean {
  if (point === undefined) return generation < last.generation;
  return (point.generation - last.generation || point.number - last.number) <= 0;
}

export function isSameState(one: State, other: State): boolean {
  if (one.point !== undefined || other.point !== undefined) return isSamePoint(one.point, other.point);
  return one.generation === other.generation;
}

/**
 * Returns the `older` states to keep, newest first. Keeps `keep` - 1, because the replica's present state counts too. A
 * state with `ownEndUntilMs` is kept in addition, until that time.
 */
export function wantedOf<S extends State>(
  older: readonly S[],
  { keep, nowMs }: { keep: number; nowMs: number },
): S[] {
  let left = keep - 1;
  return older.filter(({ ownEndUntilMs }) =>
    ownEndUntilMs === undefined ? left-- > 0 : nowMs < ownEndUntilMs,
  );
}

/** Returns the states that would be lost for good if a guest ran on the replica, the newest first. */
export function preciousOf<S extends State>(
  { keep, newest, older }: { keep: number; newest: S; older: readonly S[] },
  nowMs: number,
): S[] {
  return [...(nowMs < (newest.ownEndUntilMs ?? 0) ? [newest] : []), ...wantedOf(older, { keep, nowMs })];
}
