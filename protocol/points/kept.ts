/** Decides which states of a copy are kept, and what they are called (POINTS.md §22.5). */

import type { Point } from "../messages.ts";
import type { Generation } from "../units.ts";
import { nameOfPoint } from "./messages.ts";

/** A point, or the end of `generation`. `ownEndUntilMs`: a former owner keeps its last state until then. */
export type State = { generation: Generation; point?: Point; ownEndUntilMs?: number };

/** How long a host keeps what it had when it gave a domain up to an adoption. */
export const OWN_END_KEPT_MS = 7 * 24 * 3_600_000;

/** `7.412` for a point, and `7.end` for the end of a generation. */
export function nameOfState({ generation, point }: State): string {
  return point === undefined ? `${generation}.end` : nameOfPoint(point);
}

/** The time is compared, too: a host that was set back to a backup gives the same names again. */
export function isSamePoint(one: Point | undefined, other: Point | undefined): boolean {
  if (one === undefined || other === undefined) return false;
  return one.generation === other.generation && one.number === other.number && one.atMs === other.atMs;
}

export function isSameState(one: State, other: State): boolean {
  if (one.point !== undefined || other.point !== undefined) return isSamePoint(one.point, other.point);
  return one.generation === other.generation;
}

/**
 * Returns the older states (the newest first) that the operator wants kept. `keep` counts the copy's newest state, too, but
 * not a former owner's own end, which has its own time.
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
