/** Decides which folders of set-aside points are deleted when a new one is made (POINTS.md §22.8). */

import { POINTS_LOST_MAX } from "../../../protocol/limits.ts";
import type { PointsLost } from "../../../protocol/messages.ts";
import { isSameState, nameOfState, type State } from "../../../protocol/points/kept.ts";

/** A folder's states, the newest first, and how many points the replica kept when it was made. */
type Folder = { states: readonly State[]; keep: number };

/** `earlier`: the folders, the newest first. One with `isSpared` stays in any case. */
export function displacedBy<F extends Folder & { isSpared: boolean }>(
  added: Folder,
  earlier: readonly F[],
): { displaced: F[]; lost: PointsLost | undefined } {
  const isOrdinary = ({ ownEndUntilMs }: State): boolean => ownEndUntilMs === undefined;
  const isAdded = (state: State): boolean => hasState(added.states, state);
  const dispensable = earlier.filter(
    ({ states, isSpared }) => !isSpared && states.every((state) => isOrdinary(state) || isAdded(state)),
  );
  // A former owner's replica begins with a `keep` of 1, which no operator has typed.
  const keep = Math.max(...[added, ...earlier].map((folder) => folder.keep));
  const wanted = statesIn([added, ...earlier])
    .filter(isOrdinary)
    .slice(0, keep);
  const displaced = dispensable.filter(({ states }) =>
    states.every((state) => isAdded(state) || !hasState(wanted, state)),
  );
  const left = statesIn([added, ...earlier.filter((folder) => !displaced.includes(folder))]);
  const lost = statesIn(earlier).filter((state) => !hasState(left, state));
  const reason = `it has as many newer ones as --keep ${keep} asks for`;
  const points = lost.slice(0, POINTS_LOST_MAX).map(nameOfState);
  return { displaced, lost: points.length === 0 ? undefined : { points, reason } };
}

/** Returns each state once: a migration that was tried again has set some of them aside twice. */
function statesIn(folders: readonly Folder[]): State[] {
  const all = folders.flatMap(({ states }) => states);
  return all.filter((state, index) => all.findIndex((each) => isSameState(each, state)) === index);
}

function hasState(states: readonly State[], state: State): boolean {
  return states.some((each) => isSameState(each, state));
}
