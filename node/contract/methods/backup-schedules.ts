/** The RPC methods of scheduled backups. */

import { z } from "zod";
import { domainParams, noParams, reference } from "../fields.ts";
import { method, TO_NAMED_HOST, TO_OWNER } from "../method.ts";
import { BackupListing, BackupPath, BackupScheduled, BackupTerms } from "../schemas/backup-schedules.ts";
import { LastBackup } from "../schemas/backups.ts";

/** Only what is given changes. A new schedule needs `folder` and `everyMs`. */
const change = {
  ...BackupTerms.shape,
  folder: BackupPath.exactOptional(),
  everyMs: BackupTerms.shape.everyMs.exactOptional(),
  off: z.literal(true).describe("end the schedule; no backup is deleted").exactOptional(),
};
const CHANGED = ["folder", "everyMs", "at", "keep", "without", "quiesce", "off"];

export const backupScheduleMethods = {
  /** Sets, changes or ends a VM's schedule. Its host must allow the folder. */
  "schedule-backup": method({
    params: z.strictObject({ domain: reference, ...change }),
    result: BackupScheduled,
    audited: CHANGED,
    forwarded: TO_OWNER,
  }),
  /** The same for this host's VMs, also later ones, unless they have their own. Each gets a subfolder of its name. */
  "schedule-all-backups": method({
    params: z.strictObject(change),
    result: z.array(BackupScheduled).readonly(),
    audited: CHANGED,
    forwarded: TO_NAMED_HOST,
  }),
  /** Makes a run of the VM's schedule due now. Does not wait for it. */
  "run-backup": method({ params: domainParams, result: BackupScheduled, audited: [], forwarded: TO_OWNER }),
  /** Lets schedules write to a folder of this host and below it, or withdraws that. Returns all such folders. */
  "allow-folder": method({
    params: z.strictObject({ folder: BackupPath, withdraw: z.literal(true).exactOptional() }),
    result: z.array(z.string()).readonly(),
    audited: ["folder", "withdraw"],
    forwarded: TO_NAMED_HOST,
  }),
  "allowed-folders": method({ params: noParams, result: z.array(z.string()).readonly(), audited: false }),
  /** Lists the backup folders that this host has written for a VM. */
  "backups-here": method({
    params: z.strictObject({ domain: z.string().max(256).describe("the VM's id") }),
    result: z.array(BackupListing).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists a VM's backup folders on all hosts that answer. A shared folder is listed by the host that wrote it last. */
  backups: method({
    params: domainParams,
    result: z.array(BackupListing).readonly(),
    audited: false,
    http: {
      path: "/domains/{domain}/backups",
      summary: "The states in the VM's backup folders, on all hosts",
    },
  }),
  /** Lists the last backup of each VM that has had one. */
  "last-backups": method({ params: noParams, result: z.array(LastBackup).readonly(), audited: false }),
};
