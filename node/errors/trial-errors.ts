/** Errors of backups, restores and test boots. Only after RESTORE_UNFINISHED have the VM's disks changed. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const TRIAL_ERRORS = {
  BACKUP_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The domain's disks cannot be read for a backup now.",
    ({ domain, host, reason }) => `${domain} cannot be backed up on ${host}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  BACKUP_CUT_SHORT: entry<{ domain: string; reason: string }>(
    1,
    "A backup ended before it was complete.",
    ({ domain, reason }) => `the backup of ${domain} was cut short: ${reason}; the domain is unharmed`,
    () => "do not use what was read, and run the backup again",
  ),
  BACKUP_FOLDER: entry<{ folder: string; reason: string; remedy: string }>(
    1,
    "The backup cannot be written to this folder.",
    ({ folder, reason }) => `the backup cannot go to ${folder}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  RESTORE_FOLDER: entry<{ folder: string; reason: string; remedy: string }>(
    1,
    "The folder has no backup that can be restored.",
    ({ folder, reason }) => `nothing can be restored from ${folder}: ${reason}`,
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
  RESTORE_UNFINISHED: entry<{ domain: string; reason: string }>(
    1,
    "The VM has its restored disks, but libvirt may still have its former definition and saved memory.",
    ({ domain, reason }) => `${domain} has its restored disks, but its restore is not finished: ${reason}`,
    ({ domain }) =>
      `when \`virsh list\` works, ${toType`sojourn start ${domain}`} finishes it and boots the VM`,
  ),
  TRIAL_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The host cannot boot a throw-away guest of the domain.",
    ({ domain, host, reason }) => `${domain} cannot be tried on ${host}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  TRIAL_FAILED: entry<{ domain: string; host: string; point: string; reason: string }>(
    1,
    "A throw-away guest did not boot from the copy.",
    ({ domain, host, point, reason }) => `point ${point} of ${domain} did not boot on ${host}: ${reason}`,
    ({ domain, host }) =>
      `the domain and the copy are unchanged; ${toType`sojourn try ${domain}`} on ${host} gives you the guest's console`,
  ),
  TRIAL_CUT_SHORT: entry<{ domain: string; host: string; reason: string }>(
    1,
    "The host had to end a throw-away guest.",
    ({ domain, host, reason }) => `${host} has ended the trial of ${domain}: ${reason}`,
    () => "this says nothing about the copy; try again",
  ),
} as const;
