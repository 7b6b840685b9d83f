/**
 * Every message of a migration, as decoded values. PROTOCOL.md §3 says which host sends which message, and when;
 * `wire.ts` defines the bytes. Bitmaps travel run-length coded and arrive here decoded and range-checked.
 *
 * A session has one main stream and, from the memory stage on, one memory stream on its own connection. Messages keep
 * their order within a stream, but not between the two, so `memory-ended` contains the memory stream's length.
 */

import type { BlockBitmap } from "./block-bitmap.ts";
import type { GenerationLogEntry } from "./generation-log.ts";
import type { BlockRun, Generation } from "./units.ts";

export type MigrationId = string;
export type DomainId = string;
export type HostId = string;

/** Says which virtual disk of the VM is meant: its index in the list that `begin` has sent. */
export type VbdIndex = number;

export type VbdDescription = { name: string; sizeBytes: number };

/** Describes the VM so that the destination can create it; `config` is the hypervisor adapter's own JSON. */
export type DomainDescription = {
  id: DomainId;
  name: string;
  hypervisor: string;
  memoryBytes: number;
  config: string;
  vbds: readonly VbdDescription[];
};

/** The destination's copy of one disk before a migration. */
export type CopyAtDestination =
  /**
   * A complete copy of the disk, as it was at the end of `generation` (the VM's time on one host). The destination has
   * checked that the copy was not changed since.
   */
  | { kind: "replica"; generation: Generation }
  /**
   * A copy with unknown contents, because another program wrote to it, the host crashed, or an earlier migration was
   * interrupted.
   */
  | { kind: "unknown"; reason: string }
  | { kind: "none" };

export type SyncMethod = "bitmaps" | "hashes" | "allocated" | "everything";

/**
 * The sync method of one disk (`rung`), that is, how the source finds the blocks to send, and the reason for this
 * choice. `ladder.ts` lists the methods.
 */
export type SyncChoice = { rung: SyncMethod; reason: string };

export type HashLevel = "region" | "block" | "sparse-region";

/**
 * Says that another host has a replica (a complete older copy) of the VM's disks. The replica has everything written up
 * to the end of `generation`. The host that runs the VM keeps a list of these notes, which travels with the VM.
 */
export type ReplicaNote = { host: HostId; generation: Generation };

/**
 * Why blocks are sent. `precopy`: before the guest is frozen. `push`: after the handover, without being asked.
 * `pull`: the guest at the destination waits for them.
 */
export type BlocksPurpose = "precopy" | "push" | "pull";

export type PostCopyCounts = { pushed: number; pulled: number; superseded: number; late: number };

/**
 * A recovery point: a crash-consistent snapshot of a VM's disks. Point 412 of generation 7 is shown as `7.412`. `atMs`:
 * when it was taken, by the clock of the VM's host.
 */
export type Point = { generation: Generation; number: number; atMs: number };

/**
 * How often `host` gets a recovery point of the VM. Without `everyMs`, it gets no more. `point` is the newest point
 * that `host` has.
 */
export type Schedule = {
  host: HostId;
  everyMs?: number;
  keep?: number;
  quiesce?: true;
  bandwidth?: { bytesPerSecond: number; hours?: { from: number; to: number } }[];
  point?: Point;
};

/** The schedule that `host` has now is one that the operator set for `chosen`, while the VM was on `home`. */
export type Choice = { host: HostId; chosen: HostId; home: HostId };

/** If the replica on `host` equals `point`, it differs from the VM's disks only in `blocks`. */
export type Lack = { host: HostId; point: Point; blocks: readonly BlockBitmap[] };

/** The names of recovery points that a migration's destination deletes, the newest first. */
export type PointsLost = { points: readonly string[]; reason: string };

export type SourceMessage =
  /** Follows `schedules`. No state machine gets this message. */
  | { type: "choices"; choices: readonly Choice[] }
  /**
   * Follows `schedules` if the VM was ever exported to a file, from which any member may adopt it. No state machine gets
   * this message.
   */
  | { type: "exported" }
  /**
   * Says what the other replicas lacked when the VM was handed over. Answers `synchronised`. No state machine gets this
   * message.
   */
  | { type: "lacks"; lacks: readonly Lack[] }
  /**
   * Says whether the operator had the guest paused at the freeze, which overrides `begin`. Sent before each `prepare`.
   * No state machine gets this message.
   */
  | { type: "guest-state"; isPaused: boolean }
  /**
   * Allows the destination to delete the older recovery points that it keeps of the VM. Sent before `begin`. No state
   * machine gets this message.
   */
  | { type: "drop-points" }
  /**
   * Tells the destination which hosts get regular recovery points of the VM, so that it can go on sending them. No
   * state machine gets this message.
   */
  | { type: "schedules"; domain: DomainId; generation: Generation; schedules: readonly Schedule[] }
  /**
   * Opens a migration, or opens it again after a lost link. If the destination knows this `migration` already, it
   * goes back to receiving blocks.
   */
  | {
      type: "begin";
      version: number;
      migration: MigrationId;
      generation: Generation;
      domain: DomainDescription;
      /** Space that the disks occupy at the source: a destination without copies needs as much. */
      dataBytes: number;
    }
  /**
   * Gives each disk's sync method: how the source finds the blocks that have to be sent. The destination then opens the
   * files of its copies. It sends no answer.
   */
  | { type: "ladder"; choices: readonly SyncChoice[] }
  /** Asks for digests of the destination's copy: `count` regions or blocks from `start`. */
  | { type: "ask-hashes"; vbd: VbdIndex; level: HashLevel; start: number; count: number }
  /**
   * Blocks of a disk. `data` has the contents of `runs`, back to back (the last block of a disk may be short). `zeroes`
   * are blocks that are all zero, sent without data.
   */
  | {
      type: "blocks";
      ticket: number;
      purpose: BlocksPurpose;
      vbd: VbdIndex;
      runs: readonly BlockRun[];
      zeroes: readonly BlockRun[];
      data: Uint8Array;
    }
  /**
   * Announces a memory stream, so that the destination prepares its hypervisor to receive it. A new `attempt`
   * discards the memory received in the old one.
   */
  | { type: "memory-begin"; attempt: number }
  /**
   * First message on a memory stream's connection. The data that follows belongs to `attempt` and starts at `offset`.
   */
  | { type: "memory-open"; migration: MigrationId; attempt: number; offset: number }
  /** A part of the guest's memory, in the hypervisor's own format. Sent on the memory stream. */
  | { type: "memory"; offset: number; data: Uint8Array }
  /**
   * Which blocks were written in which earlier generations. Sent before the freeze, so that sending this log does not
   * add to the downtime.
   */
  | { type: "log"; entries: readonly GenerationLogEntry[]; replicas: readonly ReplicaNote[] }
  /**
   * The VM is frozen. This message has all that the destination needs to run it, except the missing blocks and the end
   * of the memory stream. `written`: blocks that the guest has written since the source got the VM; `missing`: blocks
   * that the destination has not received.
   */
  | {
      type: "prepare";
      attempt: number;
      written: readonly BlockBitmap[];
      missing: readonly BlockBitmap[];
    }
  /** After `prepare`: the memory stream of `attempt` is complete, with `memoryBytes` in total. */
  | { type: "memory-ended"; attempt: number; memoryBytes: number }
  /**
   * The destination must now run the VM, under the new `generation`. The source has recorded this on disk, and cannot
   * undo it.
   */
  | { type: "handover"; migration: MigrationId; generation: Generation }
  /** The migration is over and the VM stays at the source. Sent only before the handover. */
  | { type: "abort"; migration: MigrationId; reason: string }
  /** The source acknowledges `synchronised`: the destination may forget the migration. */
  | { type: "finished"; migration: MigrationId }
  /**
   * Contains another message as a frame that was compressed with zstd. `sizeBytes` is the size of that frame before
   * the compression. Sent only to a destination with the ability `zstd`. The receiver unpacks the frame first, so no
   * state machine gets this message.
   */
  | { type: "packed"; sizeBytes: number; data: Uint8Array }
  /**
   * Like `packed`, but all such messages of a channel form one zstd stream, so the data may refer to earlier messages.
   * `isFirst` starts a new stream. Sent only to a destination with the ability `zstd-stream`; `zstd-long` allows a
   * larger window.
   */
  | { type: "packed-next"; isFirst: boolean; sizeBytes: number; data: Uint8Array }
  /**
   * Like `blocks`, but with a digest of each block of `runs` instead of its contents. Sent only to a destination with
   * the ability `known-blocks`. The destination looks for blocks with these digests on its disks, and answers
   * `lacking` with those that it does not find. The source then sends these as `blocks` with the same ticket. No
   * state machine gets an `offer`: each sees only the complete `blocks`.
   */
  | {
      type: "offer";
      ticket: number;
      purpose: BlocksPurpose;
      vbd: VbdIndex;
      runs: readonly BlockRun[];
      zeroes: readonly BlockRun[];
      digests: Uint8Array;
    }
  /**
   * Asks for the tags of the pages that the destination has kept, from when the VM last ran there. `key` is random. Sent
   * only to a destination with the ability `page-tags`, before `memory-begin`.
   */
  | { type: "ask-tags"; key: Uint8Array }
  /**
   * The keys to the memory that the VM's earlier hosts and the source have kept, the oldest first. Replaces the last such
   * message. Sent only to a destination with the ability `memory-keys`. No state machine gets this message.
   */
  | { type: "memory-keys"; keys: readonly MemoryKey[] }
  /**
   * Like `memory`, but without `pages`, which the destination has kept. `data` has all other bytes. `sum` is the CRC-32 of
   * the whole part of the stream.
   */
  | { type: "memory-kept"; offset: number; pages: readonly KeptPage[]; sum: number; data: Uint8Array }
  /** No later message of the memory stream leaves out a page before this one. */
  | { type: "memory-reached"; page: number }
  /**
   * Like `memory`, but the destination caches `pages`, and `data` may have a page's changes in place of the page.
   * `digest` is that of the whole part of the stream. Sent only to a destination with the ability `page-changes`.
   */
  | {
      type: "memory-changes";
      offset: number;
      pages: readonly CachedPage[];
      digest: Uint8Array;
      data: Uint8Array;
    };

/** The key to the file in which `host` keeps the VM's memory. */
export type MemoryKey = { host: HostId; key: Uint8Array };

/** `place`: the page's offset in this part of the memory stream. `number`: its address, in pages of 4 KiB. */
export type KeptPage = { place: number; number: number };

/**
 * A 4 KiB page for the destination's cache. `place`: its offset in this part of the memory stream. `slot`: its cache
 * slot. `isChanges`: it is sent as a delta against the slot's contents (`page-changes.ts`).
 */
export type CachedPage = { place: number; slot: number; isChanges: boolean };

/** An optional feature of the protocol. The destination lists those that it supports in the message `abilities`. */
export type Ability =
  | "zstd"
  | "zstd-stream"
  | "zstd-long"
  | "known-blocks"
  | "page-tags"
  | "memory-keys"
  | "page-changes"
  | `page-banks-${number}`
  | "long-chunks"
  | "sparse-sums"
  | "sparse-regions"
  | "off-domains"
  | "guest-state"
  | "schedules"
  | "choices"
  | "layers"
  | "qcow2";

export type DestinationMessage =
  /**
   * The destination accepts the migration. `session` is an id that changes whenever the destination's daemon is
   * restarted; blocks that the daemon had acknowledged before may then be lost. `memoryTaken` says how far the
   * destination's hypervisor has read the memory stream.
   */
  | {
      type: "accept";
      version: number;
      session: string;
      copies: readonly CopyAtDestination[];
      memoryTaken: number;
    }
  /**
   * Names the optional parts of the protocol that the destination has, before any other answer of a session. A source
   * ignores names that it does not know.
   */
  | { type: "abilities"; names: readonly string[] }
  /**
   * Says that the destination's copy equals this recovery point. Sent before `accept`. No state machine gets this
   * message.
   */
  | ({ type: "copy-point" } & Point)
  /** Names the points that gave way to newer ones, or to pre-copy. No state machine gets this message. */
  | ({ type: "points-lost" } & PointsLost)
  /** The guest has ended at the destination, after the handover. Sent before `synchronised`. No state machine gets it. */
  | { type: "guest-lost"; reason: string }
  /** Asks for blocks that are damaged in the old copy. Sent before `memory-ready`. No state machine gets this message. */
  | { type: "damaged"; vbd: VbdIndex; runs: readonly BlockRun[] }
  /** The destination refuses and has changed nothing. `code` is one of the CLI's documented refusals. */
  | { type: "refuse"; code: string; reason: string }
  | { type: "hashes"; vbd: VbdIndex; level: HashLevel; start: number; digests: Uint8Array }
  /**
   * The destination has written the blocks that were sent with this `ticket`, or dropped those that came late, after
   * the guest had overwritten them.
   */
  | { type: "stored"; ticket: number }
  /** Stands for several `stored`, in this order. Sent only in a pipeline. */
  | { type: "stored-batch"; tickets: readonly number[] }
  /**
   * Answers an `offer` with the blocks whose contents have to be sent. `places` are the positions of these blocks in
   * the offer, counted from 0.
   */
  | { type: "lacking"; ticket: number; places: readonly BlockRun[] }
  | { type: "memory-ready"; attempt: number }
  /** The hypervisor has consumed the memory stream up to `offset`; the source may free those bytes. */
  | { type: "memory-taken"; offset: number }
  /** Answers `ask-tags` with the numbers of kept pages, ascending, and their tags. More follow as the stream advances. */
  | { type: "page-tags"; pages: readonly number[]; tags: Uint8Array }
  /**
   * The destination lacks a page that the source omitted from the memory stream, or sent as a delta. The source resends
   * the stream of `attempt` from `offset` on, with whole pages.
   */
  | { type: "lacking-pages"; attempt: number; offset: number }
  /**
   * The destination is ready to run the VM: everything that `prepare` contained is on disk, the memory is loaded, and
   * the VM waits suspended.
   */
  | { type: "prepared" }
  /** The VM runs at the destination. Answers every `handover`; `missing` are the blocks still missing then. */
  | { type: "resumed"; missing: readonly BlockBitmap[] }
  /** The guest at the destination waits for these blocks: the source sends them first. */
  | { type: "pull"; vbd: VbdIndex; runs: readonly BlockRun[] }
  /** No block is missing and everything is durable: the source is no longer needed. */
  | { type: "synchronised"; counts: PostCopyCounts }
  /**
   * The destination cannot go on, for example because its disk is full. Sent only before the handover, so the VM stays
   * at the source.
   */
  | { type: "failed"; code: string; reason: string }
  /**
   * The destination owns the VM but cannot continue for now, and will try again (disk full, hypervisor refuses).
   * Information for users: it changes no state.
   */
  | { type: "held-up"; reason: string }
  /**
   * Says that this host keeps no record of the migration. Answers `abort` and `finished`, and `handover` of a
   * migration that this host does not know.
   */
  | { type: "aborted"; migration: MigrationId };

export type Message = SourceMessage | DestinationMessage;
