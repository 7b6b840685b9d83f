/** Describes a VM's last backup, for `show` and `status`. */

import type { LastBackup } from "../contract/api.ts";
import { printable } from "./output.ts";
import { formatSeconds } from "./points.ts";

/** `status` names at most this many VMs' backups; `--json` has all. */
const LINES_MAX = 10;

/** Returns a paragraph for `status`, oldest backup first. `status` lists failed backups among its problems. */
export function formatLastBackups(backups: readonly LastBackup[] = []): string {
  const good = backups
    .filter(({ last }) => last !== undefined)
    .toSorted((a, b) => b.ageSeconds! - a.ageSeconds!);
  const lines = good
    .slice(0, LINES_MAX)
    .map(({ failure: _failure, ...backup }) => `last backup of ${backup.name}: ${formatLastBackup(backup)}`);
  if (good.length > LINES_MAX) lines.push(`${good.length - LINES_MAX} more VMs have newer backups`);
  return lines.length === 0 ? "" : `\n${lines.map((line) => `${printable(line)}\n`).join("")}`;
}

export function formatLastBackup({
  last,
  ageSeconds = 0,
  isOverdue,
  isMissing,
  failure,
}: LastBackup): string {
  const good =
    last === undefined
      ? "none"
      : `${formatSeconds(ageSeconds)} old, point ${last.point}, on ${last.hostName}${last.folder ? ` in ${last.folder}` : ""}`;
  const failed = failure && `FAILED since, on ${failure.hostName}: ${failure.reason}`;
  return [
    good,
    isMissing && "it is MISSING: deleted, or not mounted",
    isOverdue && "the next one is OVERDUE",
    failed,
  ]
    .filter(Boolean)
    .join("; ");
}
