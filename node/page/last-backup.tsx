/** A VM's backups: its last good one in a table of VMs, and that one and its schedule in the VM's view. */

import { DAY_MS } from "../../protocol/backup-schedule.ts";
import type { DomainDetail, LastBackup, ScheduledBackup, Status } from "../contract/api.ts";
import { now, useResource } from "./resources.ts";
import { clock, day, span } from "./words.ts";

/** Returns the last backups by the VMs' ids; undefined if no VM has had one. A table then has no column for them. */
export function useLastBackups(): ReadonlyMap<string, LastBackup> | undefined {
  const backups = useResource<Status>("/status").value?.backups;
  return backups && new Map(backups.map((backup) => [backup.domain, backup]));
}

export function LastBackupCell({ backup }: { backup: LastBackup | undefined }) {
  const { ageSeconds, failure, isOverdue, isMissing } = backup ?? {};
  const age = ageSeconds === undefined ? "never" : `${span(Math.max(1, ageSeconds))} ago`;
  return (
    <td class="backup" data-before="last backup: ">
      <span class={ageSeconds === undefined || failure || isOverdue || isMissing ? "warn" : "quiet"}>
        {[age, isMissing && "missing", failure && "failed", isOverdue && "overdue"]
          .filter(Boolean)
          .join(", ")}
      </span>
    </td>
  );
}

export function BackupFacts({ domain: { backup, backupSchedule } }: { domain: DomainDetail }) {
  const { last, ageSeconds = 0, isOverdue, isMissing, failure } = backup ?? {};
  return (
    <>
      <dt>Backup schedule</dt>
      <dd>{backupSchedule ? <Schedule schedule={backupSchedule} /> : "none"}</dd>
      <dt>Last backup</dt>
      <dd>
        {last === undefined ? "never" : `${span(ageSeconds)} old, made on ${last.hostName}`}
        {isMissing && <span class="warn">; it was deleted, or is not mounted</span>}
        {isOverdue && <span class="warn">; the next one is overdue</span>}
        {failure && (
          <span class="warn">
            ; the latest attempt failed on {failure.hostName}: {failure.reason}
          </span>
        )}
      </dd>
    </>
  );
}

function Schedule({ schedule }: { schedule: ScheduledBackup }) {
  const { folder, everyMs, at, keep, without, quiesce, nextAt } = schedule;
  const terms = [
    `every ${everyMs === DAY_MS ? "day" : span(everyMs / 1000)}${at === undefined ? "" : ` at ${at}`}`,
    keep !== undefined && `keeps ${keep}`,
    without && `without ${without.join(", ")}`,
    quiesce && "only if frozen",
    Date.parse(nextAt) <= now.value
      ? "a run is due"
      : `next run: ${day(nextAt, now.value)}, ${clock(nextAt)}`,
  ];
  return (
    <>
      to <span class="mono">{folder}</span> {terms.filter(Boolean).join("; ")}
    </>
  );
}
