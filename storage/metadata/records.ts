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
 * of who owns a domain may be outdated.
 */
export const RepairRecord = z.strictObject({ copy: z.string() });

/** The id of the host that uses the folder. */
export const UserRecord = z.strictObject({ host: Id });
export type UserRecord = z.infer<typeof UserRecord>;

/** The folder's path when a daemon last used it. */
export const PlaceRecord = z.strictObject({ dataDir: z.string().min(1) });

export const VbdShape = z.strictObject({ name: Name, sizeBytes: SizeBytes });

/**
 * A domain's last state known to this host. `prepared`: complete and suspended here, before the handover. `away`: the
 * domain lives on another host. `gone`: the other host has removed it for good.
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
  /** The domain's configuration, in the hypervisor adapter's own JSON. */
  config: Text,
  /** The position of a vbd in this list is its index in every message and bitmap. */
  vbds: z.array(VbdShape).max(VBDS_MAX).readonly(),
  /**
   * The highest generation of the domain (number of its stay on one host) that this host knows. It may only rise,
   * because a host with a lower one must not run the domain.
   */
  generation: Generation,
  /**
   * The host that has the domain under `generation` (the number of its latest known stay on one host). Only this host
   * may run the domain.
   */
  owner: Id,
  state: z.enum(DOMAIN_STATES),
  createdAt: TimeMs,
  /**
   * The generation that is part of the running guest's NBD export names, if it differs from `generation`. That happens
   * when the domain gets a new generation while its guest keeps running.
   */
  guestGeneration: z.exactOptional(Generation),
  /**
   * Set if the domain was off when this host handed it over, so that it stays off if it is taken back. Present only
   * while `state` is `away`.
   */
  leftAs: z.exactOptional(z.enum(["stopped", "crashed"])),
});
export type DomainRecord = z.infer<typeof DomainRecord>;

/** The identity of a vbd's file when we last closed it. A difference means that another process wrote to it. */
const Identity = z.record(z.string(), z.json());

/**
 * An older copy of a vbd that was kept when a migration brought the domain here. The migration's source had no proof
 * that it owned the domain, so its data was written to a new file, and not over this copy.
 */
export const KeptCopy = z.strictObject({
  path: z.string().min(1).max(4096),
  /**
   * The last generation (stay of the domain on one host) that is complete in the kept copy; 0 if that is not known.
   */
  generation: Generation,
  keptAt: TimeMs,
  /** The migration that brought the vbd's new copy. If it is aborted, the vbd gets this kept copy back. */
  migration: Id,
  /** Why the source could not prove that it owned the domain, as a text for users. */
  reason: Text,
  /** What the vbd's record said before the migration, if there was a record. */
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
  /** The local file or device with the vbd's data. */
  path: z.string().min(1).max(4096),
  sizeBytes: SizeBytes,
  /** Part of the NBD export's name. Only clients that know it can attach. */
  exportToken: z.string().min(1).max(256),
  identity: z.exactOptional(Identity),
  /** For a vbd made from a qcow2 image: a text that names the image. Only on the host where it was made. */
  origin: z.exactOptional(z.string()),
  /** Older copies of the vbd that are kept beside this one, the oldest first. */
  kept: z.exactOptional(z.array(KeptCopy)),
});
export type VbdRecord = z.infer<typeof VbdRecord>;

/**
 * One entry of a domain's log of which blocks were written in which generations (stays on one host). Its bitmaps are
 * stored separately, in chunks.
 */
export const GenerationHeader = z.strictObject({
  first: Generation,
  last: Generation,
  /** For each vbd, length and digest of the encoded bitmap. An equal bitmap need not be written again. */
  written: z
    .array(z.strictObject({ sizeBytes: z.int().min(0), sha256: z.string().length(64) }))
    .max(VBDS_MAX),
});
export type GenerationHeader = z.infer<typeof GenerationHeader>;

/**
 * `GenerationLogEntry` (which blocks were written in some stays of a domain on one host) with encoded bitmaps, so
 * that it can be sent between processes. `BlockBitmap.encode()` makes them.
 */
export type StoredLogEntry = {
  readonly first: number;
  readonly last: number;
  readonly written: readonly Uint8Array[];
};

/**
 * States of a host's copy of a domain's vbds. The copy is complete up to the record's `generation` (a stay of the
 * domain on one host). If the copy is on this host, `state` says whether that is still certain.
 */
export const REPLICA_STATES = ["whole", "receiving", "unknown"] as const;

export const ReplicaRecord = z.strictObject({
  domain: Id,
  host: Id,
  generation: Generation,
  updatedAt: TimeMs,
  /**
   * Since when a migration has been writing to the copy. With the state `whole`, that migration was aborted: the
   * copy lacks only what was written after `generation`, but has some of those newer blocks already.
   */
  dirtySince: z.exactOptional(TimeMs),
  state: z.exactOptional(z.enum(REPLICA_STATES)),
  /** The reason for `state`, as a text for users. */
  reason: z.exactOptional(Text),
});
export type ReplicaRecord = z.infer<typeof ReplicaRecord>;

/** The place of a domain according to `host`. Information only: the right to run a domain comes from the journal. */
export const PlacementRecord = z.strictObject({
  domain: Id,
  name: Name,
  host: Id,
  hostName: z.string().max(NAME_LENGTH_MAX),
  generation: Generation,
  state: z.string().min(1).max(32),
  /**
   * The number of the record. If a host makes several records about the same generation (stay of the domain on one
   * host), the one with the highest number is the newest.
   */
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
  /** The generation (the domain's stay on the source) that the migration has ended, or tried to end. */
  generation: Generation,
  startedAt: TimeMs,
  endedAt: TimeMs,
  outcome: z.string().min(1).max(64),
  /** Measurements of the migration, as JSON. */
  figures: Text,
});
export type HistoryRecord = z.infer<typeof HistoryRecord>;

/** A migration away from this host that ended before its handover: the domain stayed here. */
export const FailureRecord = z.strictObject({
  migration: Id,
  domain: Id,
  /** The generation (the domain's stay on this host) that the migration would have ended. */
  generation: Generation,
  to: Id,
  endedAt: TimeMs,
  /** The error, as users are told it. */
  code: z.string().min(1).max(64),
  message: Text,
  remedy: z.exactOptional(Text),
});
export type FailureRecord = z.infer<typeof FailureRecord>;

/** A migration away from this host that waits for its turn. */
export const WaitingRecord = z.strictObject({
  domain: Id,
  migration: Id,
  /** The number of the domain's stay on this host (its generation) when the migration was requested. */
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
  bandwidth: z.exactOptional(
    z.array(
      z.strictObject({
        bytesPerSecond: z.number(),
        hours: z.exactOptional(z.strictObject({ from: z.number(), to: z.number() })),
      }),
    ),
  ),
  /** The domain was off when the migration was requested, so it may migrate while it is still off. */
  wasOff: z.exactOptional(z.boolean()),
});
export type WaitingRecord = z.infer<typeof WaitingRecord>;

/**
 * A name in a certificate, which proves one handover of a domain. A certificate is encoded whenever it is checked,
 * and names with control characters cannot be encoded.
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

/** A point: all vbds of a domain at one instant. `generation` and `number` together are its name, such as `7.412`. */
export const PointName = z.strictObject({
  /** The domain's stay on one host within which the point was taken. */
  generation: Generation.min(1),
  number: z.int().min(1),
  /** When the point was taken, by the clock of the domain's host. */
  atMs: TimeMs,
});
export type PointName = z.infer<typeof PointName>;

/**
 * Says that another host gets points of a domain of this host. The record stays after the protection ends, because the
 * other host still has its copy, and could adopt the domain.
 */
export const ReplicationRecord = z.strictObject({
  domain: Id,
  /** The host with the copy. */
  host: Id,
  /** The time between two points; absent if the host gets no more points. */
  everyMs: z.exactOptional(z.int().min(1)),
  /** The operator's limits for the rate of points, each with the hours in which it applies. */
  bandwidth: z.exactOptional(
    z.array(
      z.strictObject({
        bytesPerSecond: z.number(),
        hours: z.exactOptional(z.strictObject({ from: z.number(), to: z.number() })),
      }),
    ),
  ),
  /** The last point that has arrived completely on the host with the copy. */
  point: z.exactOptional(PointName),
  /**
   * The token (`PointRecord.state`) that the copy had after `point`. Another token shows that the copy was changed
   * since.
   */
  state: z.exactOptional(Id),
});
export type ReplicationRecord = z.infer<typeof ReplicationRecord>;

/**
 * Describes this host's copy of a domain, if the copy gets points. Valid only while the copy's ReplicaRecord is the one
 * stored with it (see `labelledAt`): earlier versions of Sojourn update only the ReplicaRecord when they change the
 * copy.
 */
export const PointRecord = z.strictObject({
  domain: Id,
  /** `updatedAt` of the copy's ReplicaRecord that was stored together with this record. */
  labelledAt: TimeMs,
  /** The host that sends the points. */
  source: Id,
  /**
   * A random token that is replaced whenever anything but the source's points changes the copy. While it stays the same,
   * the source knows what the copy lacks.
   */
  state: Id,
  /** The last whole state of the copy: a point, or the end of a generation. Absent while the first copy arrives. */
  whole: z.exactOptional(
    z.strictObject({
      /** The last generation that is complete in this state; 0 if there is none. */
      generation: Generation,
      point: z.exactOptional(PointName),
    }),
  ),
  /** Set while a newer point is arriving. It stays set if the transfer is interrupted. */
  arriving: z.exactOptional(
    z.strictObject({
      /** This host's boot id when the point began to arrive. */
      bootId: Id,
      /** The suffix of the undo logs' file names. */
      undo: Id,
      /**
       * The fingerprint of each vbd's file when the last transfer session ended. Absent during a session, and after the
       * daemon was killed during one.
       */
      left: z.exactOptional(z.array(Identity)),
    }),
  ),
});
export type PointRecord = z.infer<typeof PointRecord>;
