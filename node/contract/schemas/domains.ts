/** Schemas of VMs and of their copies on other hosts. */

import { z } from "zod";
import { ScheduledBackup } from "./backup-schedules.ts";
import { LastBackup } from "./backups.ts";
import { CopyCheck } from "./checks.ts";
import { Restart } from "./failover.ts";
import { Revocation } from "./hosts.ts";
import { DomainLabelFields } from "./labels.ts";
import { HopReport, MigrationSummary } from "./migrations.ts";
import { DomainCard } from "./networks.ts";
import { Protection } from "./replication.ts";
import { Bytes, Count, GenerationNumber, Milliseconds, Seconds, Seen, Time } from "./values.ts";

export const DomainRowState = z
  .enum(["running", "suspended", "incoming", "shutoff", "crashed", "undecided", "gone", "unknown"])
  .describe(
    "undecided: only recover can tell where the VM runs; gone: its host purged it, and an old replica is here; " +
      "unknown: its host does not answer",
  );
export type DomainRowState = z.infer<typeof DomainRowState>;

export const ReplicaSummary = z.strictObject({
  hostName: z.string(),
  kind: z
    .enum(["replica", "left-over"])
    .describe(
      "replica: it gets recovery points; left-over: a migration or an ended replication has left it; absent if not " +
        "known; only the VM's own host knows that a replication has ended",
    )
    .exactOptional(),
  generation: GenerationNumber,
  dirtyBlocks: Count.describe(
    "blocks that a migration to the replica's host would have to send now",
  ).exactOptional(),
  ageSeconds: Seconds.describe("how long ago the VM's host counted these blocks").exactOptional(),
});
export type ReplicaSummary = z.infer<typeof ReplicaSummary>;

/**
 * A virtual disk that cannot be written to, because there is no space. The guest's writes wait. `fullPath` is what is
 * full: the root of a file system, or a device.
 */
export const FullDisk = z.strictObject({ vbd: z.string(), path: z.string(), fullPath: z.string() });
export type FullDisk = z.infer<typeof FullDisk>;

export const DomainRow = z.strictObject({
  id: z.string(),
  name: z.string(),
  state: DomainRowState,
  lastState: DomainRowState.describe(
    "if the state is unknown: the last one that its host reported",
  ).exactOptional(),
  cards: z.array(DomainCard).readonly().describe("its cards on the cluster's networks").exactOptional(),
  host: z.string(),
  hostName: z.string(),
  generation: GenerationNumber,
  memoryBytes: Bytes,
  vbds: z
    .array(
      z.strictObject({
        name: z.string(),
        sizeBytes: Bytes,
        guestBytes: Bytes.describe(
          "in `list`, for a qcow2 image on this host: the size that its guest sees; `sizeBytes` is then the room for its file",
        ).exactOptional(),
      }),
    )
    .readonly(),
  ...DomainLabelFields.shape,
  replicas: z.array(ReplicaSummary).readonly(),
  protection: z
    .array(Protection)
    .readonly()
    .describe("replicas that are kept fresh while the VM runs; absent if the VM's host does not answer")
    .exactOptional(),
  restart: Restart.describe(
    "the VM has automatic failover; only its voters and the hosts with a replica report this",
  ).exactOptional(),
  migration: MigrationSummary.exactOptional(),
  replacedDisk: z
    .object({ says: z.string(), remedy: z.string() })
    .describe(
      "a disk's path no longer leads to the file that the guest uses; only the VM's own host reports this",
    )
    .exactOptional(),
  foreignPaths: z
    .array(z.object({ disk: z.string(), path: z.string(), reason: z.string(), isForgotten: z.boolean() }))
    .readonly()
    .describe(
      "paths of the reporting host's replica that lead to other data by now, which Sojourn leaves alone",
    )
    .exactOptional(),
  hangingDisks: z
    .array(z.object({ disk: z.string(), path: z.string() }))
    .readonly()
    .describe("disks of the VM, or of its replica, that do not answer on the reporting host")
    .exactOptional(),
  fullDisks: z
    .array(FullDisk)
    .readonly()
    .describe("disks whose writes wait for space, then continue; only the VM's own host reports this")
    .exactOptional(),
  untrusted: z
    .string()
    .describe(
      "why it is not certain what was written to the disks: the next migration may compare them whole; only the " +
        "VM's own host reports this",
    )
    .exactOptional(),
  saveWarnings: z
    .array(z.object({ says: z.string(), remedy: z.string().exactOptional(), lacksDisk: z.boolean() }))
    .describe(
      "what the VM's last recovery points, backup or export have left out; only its own host reports this",
    )
    .exactOptional(),
  restarting: z
    .literal(true)
    .describe("the VM's host is restarting its data process, so the state comes from the journal")
    .exactOptional(),
  waitsForDisk: z
    .literal(true)
    .describe(
      "the VM's host waits for a disk, for example during a snapshot of its file system, so the state comes from " +
        "the journal",
    )
    .exactOptional(),
  conflict: z
    .array(z.strictObject({ host: z.string(), hostName: z.string(), generation: GenerationNumber }))
    .readonly()
    .describe("hosts that claim the VM; only recover settles that, and until then no host changes the data")
    .exactOptional(),
  older: z
    .strictObject({
      generation: GenerationNumber.describe("that of the state on the host; 0 if it has none"),
      had: GenerationNumber.describe("the last generation that the host had"),
      writtenAt: Time.describe("when the disks on the host were last written").exactOptional(),
      copies: z
        .array(z.strictObject({ hostName: z.string(), generation: GenerationNumber, at: Time }))
        .readonly()
        .describe("newer replicas on other hosts, the newest first"),
    })
    .describe(
      "the VM's host has an older state than it had before, for example from a backup of its data folder: " +
        "recover offers each replica; only that host reports this",
    )
    .exactOptional(),
  revoked: Revocation.describe("the VM's host was revoked, and may still run it").exactOptional(),
  ...Seen,
});
export type DomainRow = z.infer<typeof DomainRow>;

export const VbdFile = z.strictObject({
  name: z.string(),
  path: z.string(),
  attachment: z.string().describe("how the guest reaches this virtual disk now"),
  uri: z
    .string()
    .describe("the disk's NBD address for other programs of this host; absent while there is none")
    .exactOptional(),
  bytesAllocated: Bytes.exactOptional(),
  qcow2Bytes: Bytes.describe("for a qcow2 image: the size of the disk that its guest sees").exactOptional(),
});
export type VbdFile = z.infer<typeof VbdFile>;

/** A left-over file: one of a VM's files that is still on this host, although the host does not use it any more. */
export const LeftOver = z.strictObject({
  domain: z.string(),
  name: z.string().describe("the VM's name, or its id if no host names it"),
  path: z.string(),
  bytes: Bytes,
  generation: z.int().min(0).describe("the last generation that is complete in the file; 0 if there is none"),
  reason: z.string(),
  stays: z.literal(true).exactOptional().describe("Sojourn did not create the file, and never deletes it"),
});
export type LeftOver = z.infer<typeof LeftOver>;

export const DomainDetail = z.strictObject({
  ...DomainRow.shape,
  hypervisor: z.string(),
  config: z.string().exactOptional(),
  createdAt: Time.describe("when the VM was created, or first came to the host that answers").exactOptional(),
  stateDetail: z.string().exactOptional(),
  vbdFiles: z.array(VbdFile).readonly().exactOptional(),
  guest: z
    .record(z.string(), z.unknown())
    .describe("figures about the guest itself; each hypervisor has its own")
    .exactOptional(),
  lastHop: HopReport.exactOptional().describe("the last migration of the VM away from this host"),
  lastMove: z
    .strictObject({ generation: GenerationNumber, fromName: z.string(), at: Time })
    .exactOptional()
    .describe("how the VM came here, if it is here; the host that it left knows what that cost"),
  backup: LastBackup.describe("absent if no backup of it is known").exactOptional(),
  backupSchedule: ScheduledBackup.exactOptional(),
  checks: z
    .array(CopyCheck)
    .readonly()
    .describe("the last check of each stored copy on the hosts that answer")
    .exactOptional(),
  isCopyPutAway: z
    .literal(true)
    .describe("the VM needs no replica: `status` does not remind of it")
    .exactOptional(),
  kept: z
    .array(LeftOver)
    .readonly()
    .describe("older replicas of the VM that this host keeps beside the present one")
    .exactOptional(),
  warnings: z
    .array(z.string())
    .readonly()
    .describe(
      "one line for each disk of this host that is nearly full: its path, the consequence, the remedy",
    )
    .exactOptional(),
  advice: z.string().describe("where the VM's only valid replica is, and what is safe to do now"),
});
export type DomainDetail = z.infer<typeof DomainDetail>;

export const ReplicaRow = z.strictObject({
  domain: z.string(),
  name: z.string(),
  host: z.string(),
  hostName: z.string(),
  generation: GenerationNumber,
  ownerGeneration: GenerationNumber.describe(
    "the VM's present generation; the replica lacks all writes since its own one",
  ),
  dirtyBlocks: Count.exactOptional(),
  dirtyBytes: Bytes.exactOptional(),
  check: CopyCheck.describe("absent if the replica's host does not say").exactOptional(),
  ...Seen,
});
export type ReplicaRow = z.infer<typeof ReplicaRow>;

/** The result of a command that changes a VM's state: the state that it has now. */
export const Done = z.strictObject({ domain: z.string(), name: z.string(), state: DomainRowState });

export const Purged = z.strictObject({
  domain: z.string(),
  name: z.string(),
  left: z.array(z.string()).readonly().describe("files and devices that Sojourn did not create"),
  replicas: z.array(z.string()).readonly().describe("hosts with a replica"),
  ownerName: z.string().describe("only if a copy was removed: the host that has the VM").exactOptional(),
});
export type Purged = z.infer<typeof Purged>;

export const Released = z.strictObject({
  domain: z.string(),
  name: z.string(),
  vbds: z
    .array(z.strictObject({ name: z.string(), path: z.string() }))
    .readonly()
    .describe("the VM's disks, as files and devices of this host"),
  file: z.string().describe("the VM's configuration for its own toolstack").exactOptional(),
  lines: z.array(z.string()).readonly().describe("how to start the VM now"),
  replicas: z.array(z.string()).readonly().describe("hosts with an older replica"),
});
export type Released = z.infer<typeof Released>;

/** The result of `verify`: the guest has checked all of its memory and virtual disks. */
export const VerifyReport = z.strictObject({
  domain: z.string(),
  name: z.string(),
  ok: z.boolean(),
  errors: Count,
  blocksChecked: Count.exactOptional(),
  pagesChecked: Count.exactOptional(),
  durationMs: Milliseconds,
  detail: z.record(z.string(), z.unknown()).exactOptional(),
});
export type VerifyReport = z.infer<typeof VerifyReport>;
