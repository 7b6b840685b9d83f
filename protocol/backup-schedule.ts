/** When a VM is backed up, and where to. A schedule travels in the VM's label record (LABELS.md). */

export const DAY_MS = 86_400_000;
export const BACKUP_EVERY_MS = { min: 10_000, max: 366 * DAY_MS } as const;
export const TIME_OF_DAY: RegExp = /^(?:[01]\d|2[0-3]):[0-5]\d$/;

/** `at`: the local time of the runs, as `02:00`, if they are whole days apart. `keep`: see retention.ts. `without`: the disks to leave out. */
export type BackupTerms = {
  folder: string;
  everyMs: number;
  at?: string;
  keep?: string;
  without?: readonly string[];
  quiesce?: true;
};

export type BackupSchedule = BackupTerms & {
  /** When the schedule was set. */
  sinceMs: number;
  /** When the last good run began. */
  doneMs?: number;
  /** The schedule comes from `backup --all`, which may change or end it. */
  isOfAll?: true;
};

/** A calendar of local days. `timeAt` returns the moment of a time of day, so many days after the day of `atMs`. */
export type Calendar = { timeAt(atMs: number, days: number, timeOfDay: string): number };

/** A run that is dated further in the future than this was made with a wrong clock, and must not hold the next one back. */
const FUTURE_MS_MAX = 3_600_000;

/** Returns when the next run is due. That may be long ago: however many runs were missed, one makes up for them. */
export function nextRunMs(schedule: BackupSchedule, nowMs: number, { timeAt }: Calendar): number {
  const { everyMs, at, sinceMs, doneMs } = schedule;
  const lastMs = doneMs ?? sinceMs;
  if (lastMs > nowMs + FUTURE_MS_MAX) return nowMs;
  if (at === undefined) return doneMs === undefined ? sinceMs : doneMs + everyMs;
  // A run that was made up before this time of day belongs to the day before.
  const lastDay = timeAt(lastMs, 0, at) <= lastMs ? 0 : -1;
  return timeAt(lastMs, lastDay + (doneMs === undefined ? 1 : everyMs / DAY_MS), at);
}
