/**
 * Warns an operator who recovers a VM if its last backup is newer than all copies. A copy that a migration has left
 * behind may be months old.
 */

import type { PlacedReplica } from "../../../protocol/placement.ts";
import type { LastBackup, RecoverReport } from "../../contract/api.ts";
import { type Copy, timeOf } from "../../control/recovery/copies.ts";
import { restoreAdvice } from "../../control/recovery/recover-report.ts";

/** `copies`: those of the hosts that answer. `published`: what the VM's host has last said of its copies. */
export type SavedStates = {
  backup: Pick<NonNullable<LastBackup["last"]>, "takenAt" | "hostName">;
  copies: readonly Copy[];
  published: readonly PlacedReplica[];
};

export function withNewerBackup(
  report: RecoverReport,
  { backup, copies, published }: SavedStates,
): RecoverReport {
  const takenAtMs = Date.parse(backup.takenAt);
  // The VM's host does not publish the copies from before an adoption, so their time is not known.
  const times = copies.map(({ host, point }) =>
    typeof point === "object" ? point.atMs : published.find((each) => each.host === host)?.atMs,
  );
  if (times.length === 0 || times.some((atMs = 0) => atMs >= takenAtMs)) return report;
  const is = times.includes(undefined) ? "may be" : "is";
  const warning = `The last backup, made on ${backup.hostName} and of ${timeOf(takenAtMs)}, ${is} newer than every replica: ${restoreAdvice(report.name)}`;
  return { ...report, advice: [report.advice ?? [], warning].flat().join(". ") };
}
