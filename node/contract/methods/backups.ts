/** The RPC methods around backups and restores. `backup` itself, which reads the disks, is in `trials.ts`. */

import { z } from "zod";
import { bandwidth, domainParams, name, noParams, path, reference } from "../fields.ts";
import { method, TO_NAMED_HOST, TO_OWNER } from "../method.ts";
import { FolderFacts } from "../schemas/backup-schedules.ts";
import {
  BackupRecord,
  FolderBackup,
  KeepRule,
  LeftOutNames,
  Restored,
  RestoreNews,
} from "../schemas/backups.ts";
import { Protection } from "../schemas/replication.ts";

export const backupMethods = {
  /**
   * Says whether a backup or a restore has to happen on another host. A command asks this before it opens a folder
   * itself.
   */
  locate: method({
    params: domainParams,
    result: z.strictObject({
      ownerName: z.string().describe("the VM's host, if that is another one and is alive").exactOptional(),
      hasCopy: z.boolean().describe("whether this host has the VM, a replica or an old copy"),
    }),
    audited: false,
  }),
  /**
   * Backs a VM up into a folder that the daemon opens, and records the outcome. Uses this host's replica if it has one.
   * The backup ends when the client disconnects.
   */
  "backup-to": method({
    params: z.strictObject({
      domain: reference,
      folder: path,
      point: reference.exactOptional(),
      quiesce: z.boolean().describe("fail unless the guest's file systems are frozen").exactOptional(),
      check: z.boolean().describe("check and mend the whole folder, not only a slice").exactOptional(),
      replaceNewer: z.boolean().describe("replace the folder's backup even if it is newer").exactOptional(),
      keep: KeepRule.exactOptional(),
      without: LeftOutNames.exactOptional(),
      mount: path.describe("fail if this mount point above the folder is empty").exactOptional(),
    }),
    event: FolderBackup.pick({ checkedBytes: true }),
    result: FolderBackup,
    audited: ["folder", "point", "quiesce", "check", "replaceNewer", "keep", "without"],
    forwarded: TO_OWNER,
  }),
  /** Lists the folder's states for `points`, and runs `hooks/post-backup`. The caller keeps the folder locked meanwhile. */
  "after-backup": method({
    params: FolderFacts.extend({ domain: reference, name: z.string().max(256), folder: path }),
    result: z.strictObject({}),
    audited: ["folder"],
  }),
  /** Says how up to date the replicas of one of this host's VMs are. A replica's host asks this before a backup. */
  "replication-state": method({
    params: domainParams,
    result: z.array(Protection).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Records how a backup has ended. Only its caller knows whether the data was stored. */
  "note-backup": method({
    params: z.strictObject({
      domain: reference,
      made: BackupRecord.shape.last.unwrap().omit({ hostName: true }).exactOptional(),
      failure: z.string().max(1000).describe("why it failed").exactOptional(),
      forget: z.boolean().describe("no longer report the VM's backups so far").exactOptional(),
    }),
    result: z.strictObject({ domain: z.string() }),
    audited: ["made", "failure", "forget"],
  }),
  /** Lists what this host knows of all VMs' backups, without asking another host. */
  "backup-records": method({
    params: noParams,
    result: z.array(BackupRecord).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Pushes a changed backup record to another host, so that the record survives the loss of the sender. */
  "backup-news": method({
    params: z.strictObject({ record: BackupRecord }),
    result: z.strictObject({}),
    audited: false,
    isOpenToMembers: true,
  }),
  /**
   * Restores a VM of this host, or creates one. Sends what it is going to do as an event, and waits for
   * `confirm-restore`. Without `daemonReads`, the caller opens the folder `from`, and serves its files as
   * `sojourn restore` does.
   */
  restore: method({
    params: z
      .strictObject({
        id: z.uuid().describe("chosen by the caller, for `confirm-restore`"),
        domain: reference,
        from: path.exactOptional(),
        daemonReads: z
          .strictObject({
            isSalvage: z.boolean().describe("accept a damaged backup"),
            point: reference.describe("a state of the folder: its point or its date").exactOptional(),
          })
          .describe("the daemon opens the folder `from`")
          .exactOptional(),
        point: reference.exactOptional(),
        host: reference.describe("the host that keeps `point`").exactOptional(),
        bandwidth: bandwidth.describe("limits how fast another host sends `point`").exactOptional(),
        as: name.describe("create a new VM of this name").exactOptional(),
        force: z.boolean().describe("power a running VM off, instead of shutting it down").exactOptional(),
      })
      .refine(
        ({ from, point }) => (from === undefined) !== (point === undefined),
        "needs either from or point",
      ),
    event: RestoreNews,
    result: Restored,
    audited: ["id", "from", "daemonReads", "point", "host", "bandwidth", "as", "force"],
    forwarded: {
      ...TO_OWNER,
      staysHere: ({ as, from, daemonReads }: { as?: string; from?: string; daemonReads?: object }) =>
        as !== undefined || (from !== undefined && daemonReads === undefined),
    },
  }),
  /** Lets a restore go on, or ends it before it has changed anything. */
  "confirm-restore": method({
    params: z.strictObject({ id: z.uuid(), isConfirmed: z.boolean() }),
    result: z.strictObject({}),
    audited: ["id", "isConfirmed"],
    forwarded: TO_NAMED_HOST,
  }),
};
