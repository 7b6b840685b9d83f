/** `sojourn backup --every`: sets, changes and ends the schedules of backups. */

import { InvalidArgumentError } from "commander";
import { BACKUP_EVERY_MS, DAY_MS, TIME_OF_DAY } from "../../protocol/backup-schedule.ts";
import { toType } from "../../protocol/command-text.ts";
import { lastingPath } from "../config/typed-paths.ts";
import type { Api, BackupScheduled, NamedHost, ScheduledBackup } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { formatDuration } from "../system/durations.ts";
import { localText } from "../system/local-time.ts";
import { duration } from "./arguments.ts";
import { type ApiOptions, printResult } from "./command.ts";
import { describeFailure, printable } from "./output.ts";
import { warn } from "./served-disks.ts";

export type ScheduleOptions = ApiOptions & {
  to?: string;
  every?: number;
  at?: string;
  keep?: string;
  without?: string[];
  quiesce?: boolean;
  all?: boolean;
  off?: boolean;
};

type Change = Api["schedule-all-backups"]["params"];
type Failure = NamedHost & { reason: string };

export function backupInterval(text: string): number {
  const everyMs = duration(text);
  if (everyMs >= BACKUP_EVERY_MS.min && everyMs <= BACKUP_EVERY_MS.max) return everyMs;
  throw new InvalidArgumentError("It must be from 10s to 366d.");
}

export function timeOfDay(text: string): string {
  const time = text.trim().padStart(5, "0");
  if (TIME_OF_DAY.test(time)) return time;
  throw new InvalidArgumentError("It must be a time from 00:00 to 23:59.");
}

export async function scheduleBackups(
  client: ControlClient,
  domain: string | undefined,
  options: ScheduleOptions,
): Promise<void> {
  const { to, every, at, keep, without, quiesce, off } = options;
  const folder = to === undefined ? undefined : await lastingPath(to);
  const change: Change = {
    ...(folder !== undefined && { folder }),
    ...(every !== undefined && { everyMs: every }),
    ...(at !== undefined && { at }),
    ...(keep !== undefined && { keep }),
    ...(without && { without }),
    ...(quiesce && { quiesce }),
    ...(off && { off }),
  };
  // A mistyped name must allow no folder.
  if (domain !== undefined) await client.call("show", { domain });
  const hosts = await client.call("hosts", {});
  const refusing =
    folder === undefined
      ? []
      : await onEach(hosts, (onHost) => client.call("allow-folder", { folder }, { onHost }));
  if (domain === undefined) return scheduleAll(client, { hosts, change }, options);
  const row = await client.call("schedule-backup", { domain, ...change });
  printResult(options, row, () => rowText(row));
  warn(
    refusing.map(
      ({ hostName }) =>
        `if ${row.name} moves to ${hostName}, its backups need ${toType`sojourn allow --folder ${folder!}`} there`,
    ),
  );
}

async function scheduleAll(
  client: ControlClient,
  { hosts, change }: { hosts: readonly NamedHost[]; change: Change },
  options: ApiOptions,
): Promise<void> {
  const rows: BackupScheduled[] = [];
  const failures = await onEach(hosts, async (onHost) => {
    rows.push(...(await client.call("schedule-all-backups", change, { onHost })));
  });
  rows.sort((a, b) => (a.name < b.name ? -1 : 1));
  const later = change.off || failures.length === hosts.length ? "" : "later VMs get this schedule too\n";
  printResult(options, rows, () => rows.map(rowText).join("") + later);
  warn(failures.map(({ hostName, reason }) => `nothing was changed for the VMs of ${hostName}: ${reason}`));
  if (failures.length > 0) process.exitCode = 1;
}

/** Returns the hosts on which the work has failed. */
async function onEach(
  hosts: readonly NamedHost[],
  work: (host: string) => Promise<unknown>,
): Promise<Failure[]> {
  const ends = await Promise.allSettled(hosts.map(({ host }) => work(host)));
  return ends.flatMap((end, index) => {
    if (end.status === "fulfilled") return [];
    const { message, remedy } = describeFailure(end.reason, "");
    return { ...hosts[index]!, reason: [message, remedy].filter(Boolean).join("; ") };
  });
}

function rowText({ name, schedule }: BackupScheduled): string {
  const text =
    schedule === undefined ? "has no schedule; its backups stay" : `is backed up ${formatSchedule(schedule)}`;
  return `${printable(`${name} ${text}`)}\n`;
}

export function formatSchedule({
  folder,
  everyMs,
  at,
  keep,
  without,
  quiesce,
  nextAt,
}: ScheduledBackup): string {
  const every = everyMs === DAY_MS ? "day" : formatDuration(everyMs);
  return [
    `to ${folder} every ${every}${at === undefined ? "" : ` at ${at}`}`,
    keep !== undefined && `keeps ${keep}`,
    without && `without ${without.join(", ")}`,
    quiesce && "only if frozen",
    Date.parse(nextAt) <= Date.now() ? "a run is due" : `next at ${localText(nextAt)}`,
  ]
    .filter(Boolean)
    .join("; ");
}
