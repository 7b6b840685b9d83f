/**
 * The schemas of all stored records. A record is checked when it is written, so that a bug of ours cannot replace a
 * correct record by a wrong one, and when it is read, so that a damaged record leads to an error that names its key.
 * Times are milliseconds since 1970.
 */
import { z } from "zod";
import { NAME_LENGTH_MAX, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../protocol/limits.ts";
import { isName } from "../../protocol/wire/fields.ts";

/** Ids are parts of keys and come from peers, so they are bounded and never empty. */
const Id = z.string().min(1).max(256);
const Name = z.string().min(1).max(NAME_LENGTH_MAX);
const Generation = z.int().min(0);
const TimeMs = z.number().min(0);
const SizeBytes = z.int().min(0).max(VBD_SIZE_BYTES_MAX);
/** Any text. It may be as long as the largest text in a message. */
const Text = z.string().max(1 << 20);

export const SchemaRecord = z.strictObject({ version: z.int().min(1) });
export type SchemaRecord = z.infer<typeof SchemaRecord>;

/** Says that LevelDB dropped records when it opened. The folder is refused until it is repaired. */
export const DamageRecord = z.strictObject({ droppedBytes: z.int().min(0) });

/**
 * Says that the folder was repaired, and where the copy is that was made before. After a repair, the folder's records
 * of who owns a VM may be outdated.
 */
export const RepairRecord = z.strictObject({ copy: z.string() });

/** The id of the host that uses the folder. */
export const UserRecord = z.strictObject({ host: Id });
export type UserRecord = z.infer<typeof UserRecord>;

/** The folder's path when a daemon last used it. */
export const PlaceRecord = z.strictObject({ dataDir: z.string().min(1) });

export const VbdShape = z.strictObject({ name: Name, sizeBytes: SizeBytes });

/**
 * A VM's last state known to this host. `prepared`: complete and suspended here, before the handover. `away`: the VM
 * lives on another host. `gone`: the other host has removed it for good.
 */
export const DOMAIN_STATES = [
  "running",
  "suspended",
  "stopped",
  "crashed",
  "prepared",
  "away",
  "gone",
] as const;

export const DomainRecord = z.strictObject({
  id: Id,
  name: Name,
  hypervisor: z.string().min(1).max(64),
  memoryBytes: z.int().min(0),
  /** The VM's configuration, in the hypervisor adapter's own JSON. */
  config: Text,
  /** The position of a disk in this list is its index in every message and bitmap. */
  vbds: z.array(VbdShape).max(VBDS_MAX).readonly(),
  /**
   * The highest generation of the VM that this host knows. It may only rise, because a host with a lower one must not
   * run the VM.
   */
  generation: Generation,
  /** The host that has the VM under `generation`. Only this host may run the VM. */
  owner: Id,
  state: z.enum(DOMAIN_STATES),
  createdAt: TimeMs,
  /**
   * The generation that is part of the running guest's NBD export names, if it differs from `generation`. That happens
   * when the VM gets a new generation while its guest keeps running.
   */
  guestGeneration: z.exactOptional(Generation),
  /**
   * Set if the VM was off when this host handed it over, so that it stays off if it is taken back. Present only while
   * `state` is `away`.
   */
  leftAs: z.exactOptional(z.enum(["stopped", "crashed"])),
});
export type DomainRecord = z.infer<typeof DomainRecord>;

/** The identity of a disk's file when we last closed it. A difference means that another process wrote to it. */
const Identity = z.record(z.string(), z.json());

/**
 * An older copy of a disk that was kept when a migration brought the VM here. The migration's source had no proof that
 * it owned the VM, so its data was written to a new file, and not over this copy.
 */
export const KeptCopy = z.strictObject({
  path: z.string().min(1).max(4096),
  /** The last generation (the VM's time on one host) that is complete in the kept copy; 0 if that is not known. */
  generation: Generation,
  keptAt: TimeMs,
  /** The migration that brought the disk's new copy. If it is aborted, the disk gets this kept copy back. */
  migration: Id,
  /** Why the source could not prove that it owned the VM, as a text for users. */
  reason: Text,
  /** What the disk's record said before the migration, if there was a record. */
  before: z.exactOptional(
    z.strictObject({
      sizeBytes: SizeBytes,
      exportToken: z.string().min(1).max(256),
      identity: z.exactOptional(Identity),
      origin: z.exactOptional(z.string()),
    }),
  ),
});
export type KeptCopy = z.infer<typeof KeptCopy>;

export const VbdRecord = z.strictObject({
  domain: Id,
  name: Name,
  /** The local file or device with the disk's data. */
  path: z.string().min(1).max(4096),
  sizeBytes: SizeBytes,
  /** Part of the NBD export's name. Only clients that know it can attach. */
  exportToken: z.string().min(1).max(256),
  identity: z.exactOptional(Identity),
  /** For a disk made from a qcow2 image: a text that names the image. Only on the host where it was made. */
  origin: z.exactOptional(z.string()),
  /** Older copies of the disk that are kept beside this one, the oldest first. */
  kept: z.exactOptional(z.array(KeptCopy)),
});
export type VbdRecord = z.infer<typeof VbdRecord>;

/**
 * One entry of a VM's log of which blocks were written in which generations. Its bitmaps are stored separately, in
 * chunks.
 */
export const GenerationHeader = z.strictObject({
  first: Generation,
  last: Generation,
  /** For each disk, length and digest of the encoded bitmap. An equal bitmap need not be written again. */
  written: z
    .array(z.strictObject({ sizeBytes: z.int().min(0), sha256: z.string().length(64) }))
    .max(VBDS_MAX),
});
export type GenerationHeader = z.infer<typeof GenerationHeader>;

/**
 * `GenerationLogEntry` (which blocks were written in a range of generations) with encoded bitmaps, so that it can be
 * sent between processes. `BlockBitmap.encode()` makes them.
 */
export type StoredLogEntry = {
  readonly first: number;
  readonly last: number;
  readonly written: readonly Uint8Array[];
};

/**
 * States of a host's copy of a VM's disks. The copy is complete up to the record's `generation`. If the copy is on this
 * host, `state` says whether that is still certain.
 */
export const REPLICA_STATES = ["whole", "receiving", "unknown"] as const;

export const ReplicaRecord = z.strictObject({
  domain: Id,
  host: Id,
  generation: Generation,
  updatedAt: TimeMs,
  /**
   * When a migration began to write to the copy. If `state` is `whole`, that migration was aborted: the copy is at
   * `generation`, with some newer blocks mixed in.
   */
  dirtySince: z.exactOptional(TimeMs),
  state: z.exactOptional(z.enum(REPLICA_STATES)),
  /** The reason for `state`, as a text for users. */
  reason: z.exactOptional(Text),
});
export type ReplicaRecord = z.infer<typeof ReplicaRecord>;

/** The place of a VM according to `host`. Information only: the right to run a VM comes from the journal. */
export const PlacementRecord = z.strictObject({
  domain: Id,
  name: Name,
  host: Id,
  hostName: z.string().max(NAME_LENGTH_MAX),
  generation: Generation,
  state: z.string().min(1).max(32),
  /** Sequence number. Among one host's records for one generation, the highest is the newest. */
  seq: z.int().min(0),
  updatedAt: TimeMs,
  /** The host that sent us the record. */
  from: Id,
  /** The complete record as signed by `host` (protocol/placement.ts), in base64. */
  signed: z.exactOptional(z.base64().max(64 << 10)),
});
export type PlacementRecord = z.infer<typeof PlacementRecord>;

export const HistoryRecord = z.strictObject({
  migration: Id,
  domain: Id,
  from: Id,
  to: Id,
  /** The generation that the migration has ended, or tried to end. */
  generation: Generation,
  startedAt: TimeMs,
  endedAt: TimeMs,
  outcome: z.string().min(1).max(64),
  /** Measurements of the migration, as JSON. */
  figures: Text,
});
export type HistoryRecord = z.infer<typeof HistoryRecord>;

/** A migration away from this host that ended before its handover: the VM stayed here. */
export const FailureRecord = z.strictObject({
  migration: Id,
  domain: Id,
  /** The generation that the migration would have ended. */
  generation: Generation,
  to: Id,
  endedAt: TimeMs,
  /** The error, as users are told it. */
  code: z.string().min(1).max(64),
  message: Text,
  remedy: z.exactOptional(Text),
});
export type FailureRecord = z.infer<typeof FailureRecord>;

const Bandwidth = z.array(
  z.strictObject({
    bytesPerSecond: z.number(),
    hours: z.exactOptional(z.strictObject({ from: z.number(), to: z.number() })),
  }),
);

/** A migration away from this host that waits for its turn. */
export const WaitingRecord = z.strictObject({
  domain: Id,
  migration: Id,
  /** The VM's generation when the migration was requested. */
  generation: Generation,
  destination: Id,
  /** The migration's place in the queue. Lower numbers go first. */
  order: z.int(),
  /** Options as the caller gave them, by their API names. */
  options: z.record(z.string(), z.number()),
  /**
   * The operator's limits for the rate of this migration, each with the hours in which it applies. They are used
   * instead of the host's limits.
   */
  bandwidth: z.exactOptional(Bandwidth),
  /** The VM was off when the migration was requested, so it may migrate while it is still off. */
  wasOff: z.exactOptional(z.boolean()),
});
export type WaitingRecord = z.infer<typeof WaitingRecord>;

/**
 * A name in a certificate, which proves one handover of a VM. A certificate is encoded whenever it is checked, and
 * names with control characters cannot be encoded.
 */
const Certified = Id.refine(isName, { error: "control characters" });

/** Stores a `SignedCertificate` of `protocol/custody.ts`. */
export const CustodyRecord = z.strictObject({
  certificate: z.strictObject({
    kind: z.enum(["handover", "taken back", "adopted"]),
    domain: Certified,
    generation: Generation,
    from: Certified,
    to: Certified,
    previous: Certified.max(64),
    digest: Certified.max(64),
    timeMs: z.int().min(0),
    word: z.string().max(4096),
  }),
  fromSignature: z.exactOptional(z.string().length(128)),
  toSignature: z.exactOptional(z.string().length(128)),
});
export type CustodyRecord = z.infer<typeof CustodyRecord>;

/**
 * A recovery point: a crash-consistent snapshot of all disks of a VM. `generation` and `number` together are its name,
 * such as `7.412`.
 */
export const PointName = z.strictObject({
  /** The generation in which the recovery point was taken. */
  generation: Generation.min(1),
  number: z.int().min(1),
  /** When the recovery point was taken, by the clock of the VM's host. */
  atMs: TimeMs,
});
export type PointName = z.infer<typeof PointName>;

/**
 * Says that a VM of this host is replicated to another host. The record stays after replication ends, because the other
 * host still has its replica, and could adopt the VM.
 */
export const ReplicationRecord = z.strictObject({
  domain: Id,
  /** The host with the replica. */
  host: Id,
  /** The time between two recovery points; absent if the host gets no more points. */
  everyMs: z.exactOptional(z.int().min(1)),
  /** The operator's limits for the replication bandwidth, each with the hours in which it applies. */
  bandwidth: z.exactOptional(Bandwidth),
  /** The last recovery point that has arrived completely on the replica's host. */
  point: z.exactOptional(PointName),
  /**
   * The token (`PointRecord.state`) that the replica had after `point`. Another token shows that the replica was
   * changed since.
   */
  state: z.exactOptional(Id),
});
export type ReplicationRecord = z.infer<typeof ReplicationRecord>;

/**
 * Describes this host's replica of a VM, if it gets recovery points. Valid only while `labelledAt` matches the
 * ReplicaRecord, because older versions update only that record when they change the replica.
 */
export const PointRecord = z.strictObject({
  domain: Id,
  /** `updatedAt` of the ReplicaRecord that was stored together with this record. */
  labelledAt: TimeMs,
  /** The host that sends the recovery points. */
  source: Id,
  /**
   * A random token that is replaced whenever anything but the source's recovery points changes the replica. While it
   * stays the same, the source knows what the replica lacks.
   */
  state: Id,
  /**
   * The replica's last complete state: a recovery point, or the end of a generation. Absent during the first transfer.
   */
  whole: z.exactOptional(
    z.strictObject({
      /** The last generation that is complete in this state; 0 if there is none. */
      generation: Generation,
      point: z.exactOptional(PointName),
    }),
  ),
  /** Set while a newer recovery point is arriving. It stays set if the transfer is interrupted. */
  arriving: z.exactOptional(
    z.strictObject({
      /** This host's boot id when the recovery point began to arrive. */
      bootId: Id,
      /** The suffix of the undo logs' file names. */
      undo: Id,
      /**
       * The fingerprint of each disk's file when the last transfer session ended. Absent during a session, and after
       * the daemon was killed during one.
       */
      left: z.exactOptional(z.array(Identity)),
    }),
  ),
});
export type PointRecord = z.infer<typeof PointRecord>;
