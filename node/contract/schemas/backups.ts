/** Schemas of restores, and of what is known of past backups. */

import { z } from "zod";
import { KEEP_RULE, KEPT_STATES_MAX, parseKeep } from "../../system/retention.ts";
import { Backup } from "./trials.ts";
import { Bytes, Seconds, Time } from "./values.ts";

const Texts = z.array(z.string()).readonly();

export const Restored = z.strictObject({
  domain: z.string().describe("the VM's id; absent for a new VM that is not created yet").exactOptional(),
  name: z.string(),
  point: z.string().describe("the name of the backup's or the replica's point"),
  takenAt: Time,
  from: z.string().describe("the backup folder, or the name of the host that keeps the point"),
  isNew: z.boolean().describe("true if the restore creates a VM, and overwrites none"),
  isDone: z.boolean().describe("false if this only says what the restore would do"),
  losses: Texts.describe("what the VM no longer has afterwards"),
  notes: Texts.describe("what else the user has to know"),
  replaced: z.string().describe("the backup folder with the VM's state from before").exactOptional(),
  unkept: Texts.describe("the disks whose last contents that folder lacks").exactOptional(),
});
export type Restored = z.infer<typeof Restored>;

export const KeepRule = z
  .string()
  .max(64)
  .refine((text) => parseKeep(text) !== undefined, KEEP_RULE)
  .describe("which older states the folder keeps from now on, such as 7d,4w,6m");

export const LeftOutNames = z
  .array(z.string().min(1).max(64))
  .max(16)
  .readonly()
  .describe("the disks to leave out");

/** The states of a backup folder, oldest first. */
export const FolderStates = z
  .array(z.strictObject({ point: z.string().max(256), takenAt: Time }))
  .max(2 * KEPT_STATES_MAX)
  .readonly();

/** The result of a backup into a folder. */
export const FolderBackup = Backup.pick({
  domain: true,
  name: true,
  point: true,
  takenAt: true,
  since: true,
  whyWhole: true,
  isFrozen: true,
  notFrozen: true,
  notes: true,
}).extend({
  folder: z.string(),
  readBytes: Bytes,
  checkedBytes: Bytes.describe("how much of the folder's earlier backup was checked"),
  olderStates: FolderStates.describe("absent if the folder has only this backup").exactOptional(),
});
export type FolderBackup = z.infer<typeof FolderBackup>;

export const RestoreNews = z.union([
  z.strictObject({ socket: z.string().describe("where the caller has to offer the folder") }),
  z.strictObject({ plan: Restored.describe("what will happen; the restore waits for `confirm-restore`") }),
  z.strictObject({ doneBytes: Bytes, totalBytes: Bytes }),
]);
export type RestoreNews = z.infer<typeof RestoreNews>;

const Text = z.string().max(4096);

/** The status of a VM's backups, on whichever host they were made. */
export const BackupRecord = z.strictObject({
  domain: z.string().max(256),
  last: z
    .strictObject({
      point: Text,
      takenAt: Time,
      currentAt: Time.describe(
        "when the VM was last known to be as in the backup; later than takenAt if it was off",
      ),
      hostName: Text.describe("the host that made it"),
      folder: Text.describe("only that host reports this").exactOptional(),
    })
    .describe("the good backup with the VM's newest state")
    .exactOptional(),
  madeAt: z.array(Time).max(64).readonly().describe("when the latest good backups ended, the newest first"),
  failure: z
    .strictObject({ at: Time, hostName: Text, reason: Text })
    .describe("the last backup that failed")
    .exactOptional(),
  looked: z
    .strictObject({ at: Time, isMissing: z.boolean() })
    .describe("when the folder of the last backup has last vanished or come back")
    .exactOptional(),
  forgottenAt: Time.describe("backups up to this time are not reported any more").exactOptional(),
});
export type BackupRecord = z.infer<typeof BackupRecord>;

export const LastBackup = z.strictObject({
  domain: z.string(),
  name: z.string(),
  last: BackupRecord.shape.last,
  ageSeconds: Seconds.describe("the time since `last.currentAt`").exactOptional(),
  isOverdue: z.boolean().describe("true if the next backup has not come in the usual time"),
  isMissing: z
    .literal(true)
    .describe("the folder of `last` or one of its images was deleted, or is not mounted")
    .exactOptional(),
  scheduledTo: z.string().describe("the folder of the VM's schedule, if it has one").exactOptional(),
  failure: BackupRecord.shape.failure.describe("absent if a good backup has followed"),
});
export type LastBackup = z.infer<typeof LastBackup>;
