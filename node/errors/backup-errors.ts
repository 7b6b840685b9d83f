/** Errors of backups and restores. All except RESTORE_UNFINISHED leave the VM's disks unchanged. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const BACKUP_ERRORS = {
  BACKUP_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The VM's disks cannot be read for a backup now.",
    ({ domain, host, reason }) => `${domain} cannot be backed up on ${host}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  BACKUP_CUT_SHORT: entry<{ domain: string; reason: string }>(
    1,
    "A backup ended before it was complete.",
    ({ domain, reason }) => `the backup of ${domain} was cut short: ${reason}; the VM is unharmed`,
    () => "do not use this incomplete backup, and run the backup again",
  ),
  BACKUP_FOLDER: entry<{ folder: string; reason: string; remedy: string }>(
    1,
    "The backup cannot be written to this folder.",
    ({ folder, reason }) => `the backup cannot go to ${folder}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  BACKUP_HOOK: entry<{ folder: string; path: string; reason: string }>(
    1,
    "The backup is in its folder, but the hook `post-backup` has failed.",
    ({ folder, path, reason }) =>
      `the backup is whole in ${folder}, but the hook ${path} has failed: ${reason}`,
    () => "mend the hook or what it needs, and run the backup again",
  ),
  FOLDER_NOT_CHECKED: entry<{ folder: string; reason: string; remedy: string }>(
    1,
    "The backup folder could not be checked.",
    ({ folder, reason }) => `${folder} could not be checked: ${reason}`,
    ({ remedy }) => remedy,
  ),
  RESTORE_FOLDER: entry<{ folder: string; reason: string; remedy: string }>(
    1,
    "The folder has no backup that can be restored.",
    ({ folder, reason }) => `the backup in ${folder} cannot be restored: ${reason}`,
    ({ remedy }) => remedy,
  ),
  RESTORE_REFUSED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The VM cannot be restored as asked. Its disks are unchanged.",
    ({ domain, reason }) => `${domain} is not restored: ${reason}`,
    ({ remedy }) => remedy,
  ),
  RESTORE_FAILED: entry<{ reason: string }>(
    1,
    "A restore ended before it changed any disk.",
    ({ reason }) => `the restore failed: ${reason}; no disk was changed`,
    () => "remove the cause, and run the same command again",
  ),
  RESTORE_UNFINISHED: entry<{ domain: string; reason: string; remedy?: string }>(
    1,
    "The VM has its restored disks, but one is not mounted, or libvirt may still have its former definition and saved memory.",
    ({ domain, reason }) => `${domain} has its restored disks, but its restore is not finished: ${reason}`,
    ({ domain, remedy }) =>
      remedy ?? `when \`virsh list\` works, ${toType`sojourn start ${domain}`} finishes it and boots the VM`,
  ),
} as const;
