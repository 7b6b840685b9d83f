/** Says what a migration changes of a VM's replication and of its recovery points. */

import type { HopReport, PlanRow } from "./schemas/migrations.ts";

type Effects = Pick<PlanRow, "replicationChanges" | "pointsLost">;

/** Returns a sentence for each change that a planned migration would make, or that a finished one has made. */
export function replicationNotes(
  move: Effects & (Pick<PlanRow, "hostName"> | Pick<HopReport, "to">),
): string[] {
  const { replicationChanges = [], pointsLost } = move;
  const isPlanned = "hostName" in move;
  const host = isPlanned ? move.hostName : move.to;
  const notes = replicationChanges.map(
    ({ from, to }) => `the VM ${isPlanned ? "would be" : "is now"} replicated to ${to} instead of ${from}`,
  );
  if (pointsLost !== undefined) {
    const { points, reason } = pointsLost;
    notes.push(
      `${host} ${isPlanned ? "would delete" : "has deleted"} the recovery ${pointsText(points)}: ${reason}`,
    );
  }
  return notes;
}

/** Names consecutive points. `names`: the newest first. */
export function pointsText(names: readonly string[]): string {
  return names.length === 1 ? `point ${names[0]}` : `points ${names.at(-1)} to ${names[0]}`;
}
