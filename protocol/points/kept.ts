/** Decides which states of a copy are kept, and what they are called (POINTS.md §22.5). */

import type { Point } from "../messages.ts";
import type { Generation } from "../units.ts";
import { nameOfPoint } from "./messages.ts";

/**
 * A state of a copy: a point, or else the end of `generation`. `ownEndUntilMs` is set if this host wrote the state as
 * the domain's owner, or if the owner has lost the state, and says until when the state is kept.
 */
export type State = { generation: Generation; point?: Point; ownEndUntilMs?: number };

/** How long a former owner keeps its last state of the disks after another host has adopted the domain. */
export const OWN_END_KEPT_MS = 7 * 24 * 3_600_000;

/** `7.412` for a point, and `7.end` for the end of a generation. */
export function nameOfState({ generation, point }: State): string {
  return point === undefined ? `${generation}.end` : nameOfPoint(point);
}

/** Also compares the times, because a host that was restored from a backup uses the same point numbers again. */
export function isSamePoint(one: Point | undefined, other: Point | undefined): boolean {
  if (one === undefined || other === undefined) return false;
  return one.generation === other.generation && one.number === other.number && one.atMs === other.atMs;
}

/** Whether `next` shows that its sender has forgotten `held`: within a generation, a host never uses a number again. */
export function isSetBack(held: Point | undefined, next: Point): boolean {
  return held?.generation === next.generation && held.number >= next.number && !isSamePoint(held, next);
}

export function isSameState(one: State, other: State): boolean {
  if (one.point !== undefined || other.point !== undefined) return isSamePoint(one.point, other.point);
  return one.generation === other.generation;
}

/**
 * Returns which of the `older` states (the newest first) to keep: `keep` - 1 of them, because the copy's present state
 * counts too. A state with `ownEndUntilMs` is not counted, and is kept until that time.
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
