/** Reads a VM's backup schedule from its label record, for any host. */

import { type BackupSchedule, nextRunMs } from "../../../protocol/backup-schedule.ts";
import type { DomainLabels } from "../../../protocol/labels.ts";
import type { ScheduledBackup } from "../../contract/api.ts";
import { LOCAL_CALENDAR } from "../../system/local-time.ts";

/** A run may wait for others, and take long itself. */
const LATE_MS_MIN = 6 * 3_600_000;

export function scheduleIn({ backup }: DomainLabels): BackupSchedule | undefined {
  return typeof backup === "object" ? backup : undefined;
}

/** Whether the VM has no schedule, and `backup --all` may give it one. */
export function isUncovered({ backup }: DomainLabels): boolean {
  return backup === undefined || backup === "unset";
}

export function nextMsOf(schedule: BackupSchedule): number {
  return nextRunMs(schedule, Date.now(), LOCAL_CALENDAR);
}

export function isOverdue(schedule: BackupSchedule): boolean {
  return Date.now() - nextMsOf(schedule) > Math.max(LATE_MS_MIN, schedule.everyMs / 2);
}

export function scheduleField(schedule: BackupSchedule, dueMs: number = nextMsOf(schedule)): ScheduledBackup {
  const { sinceMs: _, doneMs: __, ...terms } = schedule;
  return { ...terms, nextAt: new Date(dueMs).toISOString() };
}
