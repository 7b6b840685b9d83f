/** Schemas of scheduled backups, and of the folders that they go to. */

import { z } from "zod";
import { BACKUP_EVERY_MS, TIME_OF_DAY } from "../../../protocol/backup-schedule.ts";
import { FolderStates, KeepRule, LeftOutNames } from "./backups.ts";
import { Time } from "./values.ts";

/** A schedule's folder may come from another host, so it has to be plain enough to compare. */
export const BackupPath = z
  .string()
  .max(1024)
  .regex(/^(?:\/(?!\.\.?(?:\/|$))[^/\0]+)+$/, "must be an absolute path without . and ..");

export const BackupTerms = z.strictObject({
  folder: BackupPath,
  everyMs: z.int().min(BACKUP_EVERY_MS.min).max(BACKUP_EVERY_MS.max),
  at: z.string().regex(TIME_OF_DAY).describe("the local time of the runs, such as 02:00").exactOptional(),
  keep: KeepRule.exactOptional(),
  without: LeftOutNames.exactOptional(),
  quiesce: z.literal(true).describe("a run fails unless the guest's file systems are frozen").exactOptional(),
});

export const ScheduledBackup = BackupTerms.extend({
  nextAt: Time.describe("by the time zone of the host that answers; in the past if a run is due"),
  isOfAll: z.literal(true).describe("the schedule comes from `backup --all`").exactOptional(),
});
export type ScheduledBackup = z.infer<typeof ScheduledBackup>;

export const BackupScheduled = z.strictObject({
  domain: z.string(),
  name: z.string(),
  schedule: ScheduledBackup.describe("absent if the VM has none").exactOptional(),
});
export type BackupScheduled = z.infer<typeof BackupScheduled>;

const PointId = z.string().max(512);

/** What a host has last seen in a backup folder of a VM. */
export const BackupListing = z.strictObject({
  hostName: z.string(),
  folder: z.string().describe("another host names only the folder of the VM's schedule").exactOptional(),
  states: FolderStates,
  continues: z.array(PointId).readonly().describe("other hosts' backups that the folder has had before"),
});
export type BackupListing = z.infer<typeof BackupListing>;

/** What a backup has found in its folder, and has left there. */
export const FolderFacts = z.strictObject({
  states: FolderStates,
  images: z.array(z.string()).describe("the files in the folder that hold the newest state's disks"),
  former: PointId.describe("the newest state before this backup").exactOptional(),
  mount: z.string().describe("the mount point that holds the folder").exactOptional(),
});
export type FolderFacts = z.infer<typeof FolderFacts>;
