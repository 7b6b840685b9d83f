/**
 * The methods of the data process that the control process calls. They are about this host's domains and their
 * migrations. Parameters and results must be of types that the structured clone can copy.
 */

import type { DestinationState } from "../../protocol/destination.ts";
import type { Election } from "../../protocol/guard/state.ts";
import type { CopyAtDestination, DomainDescription } from "../../protocol/messages.ts";
import type { Testimony } from "../../protocol/recovery.ts";
import type { Generation } from "../../protocol/units.ts";
import type { ToldMove } from "../../storage/metadata/forecast-repository.ts";
import type { DomainRecord, PointName, VbdRecord } from "../../storage/metadata/records.ts";
import type {
  BandwidthRule,
  CreateParams,
  FullDisk,
  HopReport,
  MigrateOptions,
  MigrationSummary,
  PlanRow,
  PlanVbd,
  SetParams,
  VerifyReport,
} from "../contract/api.ts";
import type { ProcessUsage } from "../system/process-usage.ts";
import type { HeldPoints } from "./held-points.ts";
import type { BackupSide, TrialSide } from "./reader-side.ts";
import type { RestoreSide } from "./restore-side.ts";
import type { SeedingSide } from "./seeding-side.ts";

/**
 * A domain that might be migrated to another host. `bytesNeeded` is the disk space that its virtual disks occupy at
 * the source.
 */
export type Candidate = { domain: DomainDescription; generation: number; bytesNeeded: number };

/**
 * A host's answer to the question whether it would accept a domain: which copies of the domain's disks it already
 * has, or the reason why it refuses.
 */
export type Probe = { copies: readonly CopyAtDestination[] } | { refusal: string };

/** A host's answer to a probe. `exact` is set if that host's copy is identical to a point (snapshot) of the domain. */
export type PlannedProbe = Probe & { exact?: { host: string; point: PointName } };

/** A possible destination of a migration, with what would be sent of each virtual disk. */
export type Way = { host: string; roundTripMs?: number; vbds: readonly PlanVbd[] };

export type Foretold = Pick<PlanRow, "memoryBytes" | "forecast" | "accuracy">;

/**
 * A running domain, and what it needs from its host. `needs` is a text that only its hypervisor's code understands.
 */
export type Needy = { domain: DomainDescription; needs: string };

/** Something that a host lacks to run a domain. `isFatal`: without it, the domain cannot run there. */
export type HostDifference = { text: string; isFatal: boolean };

/** The result of `release`: how the domain can run without Sojourn from now on. `lines` are texts for the user. */
export type ReleasedHere = {
  vbds: readonly { name: string; path: string }[];
  file?: string;
  lines: readonly string[];
};

/**
 * A left-over file: one that belongs to a domain and is still on this host, although the host does not use it any
 * more. `generation` is the newest state of the disk that is complete in the file, or 0 if none is. `stays`: Sojourn did
 * not create the file, and so never deletes it.
 */
export type LeftOver = {
  domain: string;
  path: string;
  bytes: number;
  generation: number;
  reason: string;
  stays?: true;
};

/** Asks that `host` get a point (snapshot) of the domain every `everyMs`. `name`: that host's name, for messages. */
export type ReplicationRequest = {
  host: string;
  name: string;
  everyMs: number;
  bandwidth?: readonly BandwidthRule[];
  keep?: number;
  quiesce?: true;
  /** Do not ask the host first whether it would keep the copy. */
  isUnasked?: true;
};

/**
 * The state of a domain's fresh copy on another host. `point`: the last point that is complete there. `problem`: why the
 * next point has not arrived. `leftBytes`: how much of the point in progress is still to be sent.
 */
export type ReplicaStatus = {
  host: string;
  everyMs: number;
  point?: PointName;
  problem?: string;
  leftBytes?: number;
  keep?: number;
  quiesce?: true;
  /** Why the guest's file systems were not frozen for the last point. */
  notFrozen?: string;
  /** The domain is off, and the last point contains all its writes. */
  isLast?: true;
  /** How much the domain has changed since the point, if that is known. */
  behindBytes?: number;
  sentBytesPerSecond?: number;
};

/** The two rates of a domain that writes faster than its changes can be sent to the host with its copy. */
export type Outrun = { writtenBytesPerSecond: number; sentBytesPerSecond: number };

export type Resize = { vbd: string; sizeBytes: number };

/** The result of `change`: the domain's new record, and texts for the user. */
export type ChangedDomain = { record: DomainRecord; notes: readonly string[] };

export type DomainReport = {
  hypervisorState: string;
  /** The data process is restarting, so this state comes from the journal, and may be old. */
  restarting?: true;
  /** The data process waits for a disk, so this state comes from the journal, and may be old. */
  waitsForDisk?: true;
  detail?: string;
  /** The hypervisor's figures about the guest. */
  guest?: Record<string, unknown>;
  outgoing?: MigrationSummary;
  incoming?: DestinationState["phase"];
  /** Virtual disks (vbds) whose writes wait because a file system is full. */
  fullDisks?: readonly FullDisk[];
  /** The reason why some of the guest's writes may not have been noticed; absent if all were. */
  untrusted?: string;
  /** The guest's process will end when the guest reboots, because an earlier version of Sojourn has moved it here. */
  endsAtReboot?: true;
  /** The copies on other hosts that are kept fresh; absent if there are none. */
  protection?: readonly ReplicaStatus[];
  /**
   * The way in which the guest reaches its virtual disks: directly, or through the daemon. Absent while it has none.
   */
  attachment?: string;
  /** The NBD address of each virtual disk that the daemon exports. */
  uris?: Readonly<Record<string, string>>;
};

/**
 * A domain whose state `reportAll` shall report. The caller passes the record, so the data process need not read it again.
 * `generations`: those of the copies on other hosts. `guest`: whether to include the hypervisor's figures.
 */
export type ReportRequest = { record: DomainRecord; generations: readonly Generation[]; guest?: boolean };
export type FullDomainReport = DomainReport & { lacking: readonly (number | undefined)[] };

/**
 * The part of a virtual disk that a map shows: from byte `from` to byte `to`, divided into at most `cells` cells. By
 * default the whole first disk.
 */
export type VbdPart = { vbd?: string; cells: number; from?: number; to?: number };

/**
 * Where some blocks lie on a virtual disk. `bytes` is their total size. `cells` has a number for each cell of the
 * map: from 0, if none of the blocks are there, to 255, if they fill the cell, on a logarithmic scale.
 */
export type VbdCells = { bytes: number; cells: Uint8Array };

/**
 * A map of a virtual disk. It has a lane for each generation (each stay of the domain on a host), the newest first.
 * Each block is in one lane only: that of the generation that last wrote it. If a device cannot tell which blocks
 * were never written, the lane of the oldest generations is absent.
 */
export type VbdLanes = {
  sizeBytes: number;
  from: number;
  to: number;
  cellBytes: number;
  lanes: readonly (VbdCells & { first: Generation; last: Generation; open?: true })[];
  /** The blocks that the destination does not have yet, while the domain migrates. */
  missing?: VbdCells;
  /**
   * The reason why it is not known which blocks the guest has written since it came to this host. The lane for this
   * time then contains every block.
   */
  untrusted?: string;
};

/** The answers of both hosts about the domain. `recover` decides from them what to do. */
export type Heard = {
  asked: Testimony;
  theirs: Testimony;
  /** The domain's description, as the other host sent it. It is needed if this host never had the domain. */
  description: DomainDescription | undefined;
};

/** Why the operator adopted a domain (took it over on his own responsibility), and what was known at that time. */
export type AdoptionWord = {
  reason: string;
  user: string;
  /**
   * The highest generation that another host is said to have. (A domain's generation grows by one with each move.)
   */
  heard: number;
  rival: Testimony | undefined;
  /** The name of the point from which the domain goes on; by default the newest one. */
  point?: string;
  /** The votes, if the domain's voters have elected this host; absent if an operator adopts the domain. */
  election?: Election;
  /** With `election`: when the former host's next request for a lease was due, and did not come. */
  silentSinceMs?: number;
  /** With `election`: whether the former host was up. */
  wasUp?: boolean;
};

/**
 * What the data process did for `recover`, as a text for the user. `isStale`: it did nothing, because the domain had
 * changed since the hosts were asked.
 */
export type Deed = { did: string } | { isStale: true };

/** Creates, starts, stops, changes and removes this host's domains. */
export type DomainSide = {
  /** Creates a domain. `notes` are texts for the user: in what way the new domain differs from the request. */
  create(params: CreateParams): Promise<{ record: DomainRecord; notes: readonly string[] }>;
  /**
   * Returns the machine types that this host's QEMU offers. Returns none if there is no QEMU, or if `config`, the settings
   * of a new domain, names a machine type already.
   */
  machines(config?: string): Promise<readonly string[]>;
  /**
   * Adds a machine type to the settings of a new QEMU domain: one that this host (`here`) and all others (`elsewhere`)
   * offer.
   */
  withMachine(
    config: string,
    machines: { here: readonly string[]; elsewhere: readonly (readonly string[])[] },
  ): Promise<string>;
  start(query: string): Promise<DomainRecord>;
  halt(query: string, options?: { isDrain?: boolean }): Promise<DomainRecord>;
  destroy(query: string): Promise<DomainRecord>;
  /**
   * Removes the domain from this host, and returns the files and devices that were not removed. Throws
   * MIGRATION_BUSY, DOMAIN_STATE.
   */
  purge(id: string): Promise<readonly string[]>;
  /**
   * Ends Sojourn's management of the domain. The host then runs it from the same disks without Sojourn. Throws
   * MIGRATION_BUSY, DOMAIN_STATE, RELEASE_REFUSED.
   */
  release(id: string): Promise<ReleasedHere>;
  /** Lists the left-over files of this host. */
  leftOver(): Promise<readonly LeftOver[]>;
  /**
   * Deletes the left-over files of one domain. Files that Sojourn did not create stay, and their paths are returned.
   */
  removeLeftOver(id: string): Promise<readonly string[]>;
  /**
   * Enlarges a vbd and returns its new record. Throws MIGRATION_BUSY, USAGE, VBD_DEVICE_SMALL, VBD_RESIZED.
   */
  resize(query: string, request: Resize): Promise<VbdRecord>;
  /**
   * Changes the domain's name, memory, settings or disks. Changes nothing if it throws: MIGRATION_BUSY, DOMAIN_STATE,
   * USAGE, HYPERVISOR_BAD_SPEC.
   */
  change(request: SetParams): Promise<ChangedDomain>;
  /** Returns the domain's record with the present sizes of its virtual disks, and its present settings. Throws VBD_RESIZED. */
  fitting(query: string): Promise<DomainRecord>;
  verify(query: string): Promise<VerifyReport>;
};

/** Migrates this host's domains, and tells other hosts whether theirs could run here. */
export type MigrationSide = {
  migrate(
    query: string,
    to: { host: string; name: string },
    options: MigrateOptions & { first?: boolean },
  ): Promise<HopReport>;
  /**
   * Cancels the domain's migration. Returns its id when it is certain that the domain stays here; undefined
   * if none was running.
   */
  cancel(id: string): Promise<string | undefined>;
  /**
   * Limits the speed of the domain's migration. Returns the migration's id; undefined if the domain has no running or
   * waiting migration.
   */
  limitBandwidth(id: string, rules: readonly BandwidthRule[]): Promise<string | undefined>;
  /** Returns the memory that a further domain of this hypervisor can get here; undefined if this host sets no limit. */
  freeMemory(hypervisor: string): Promise<number | undefined>;
  /** Answers another host that asks whether its domain could move here. */
  probe(candidate: Candidate & { source: string }): Promise<Probe>;
  /**
   * Returns what another host must have to run this domain, besides what the domain's settings say. Returns undefined
   * if there is nothing to compare.
   */
  needs(id: string): Promise<string | undefined>;
  /** Returns what this host lacks to run a domain of another host. */
  differences(needy: Needy): Promise<readonly HostDifference[]>;
};

/** Predicts what a migration would send, and how long it would take. */
export type PlanSide = {
  /** Returns what a migration of the domain would send to each host that has answered a probe. */
  plan(query: string, probes: readonly PlannedProbe[]): Promise<(readonly PlanVbd[])[]>;
  /**
   * Returns how long a migration of the domain to each host would take. `vbds` in each `Way` says what it would send.
   */
  forecast(query: string, ways: readonly Way[]): Promise<Foretold[]>;
  /**
   * Returns how long the migrations from this host to another one took, the newest first. That host uses them to
   * forecast a migration back to this host.
   */
  movesTo(host: string): Promise<readonly ToldMove[]>;
  /**
   * Stores how long migrations from `host` to this one took, as that host reports it. Forecasts for migrations to
   * that host use this.
   */
  learnMoves(host: string, moves: readonly ToldMove[]): Promise<void>;
  /**
   * Measures how fast this host can send data to another one, unless it has done so within the last hour. Returns the
   * reason if it could not; undefined if the speed is known now.
   */
  measureLink(host: string): Promise<string | undefined>;
  /**
   * Returns a map of a virtual disk: in which generation (one stay of the domain on a host) each part was last
   * written. Throws DOMAIN_FROZEN, VBD_UNKNOWN.
   */
  vbdMap(query: string, part: VbdPart): Promise<VbdLanes>;
};

/** Sets up and ends the replication of this host's domains. */
export type ReplicationSide = {
  /** Starts to keep a fresh copy of the domain on another host. Throws PROTECTION_REFUSED, USAGE. */
  protect(query: string, request: ReplicationRequest): Promise<DomainRecord>;
  /** Returns both rates if the domain writes faster than its points could be sent; undefined if not, or if unknown. */
  outrun(query: string, request: ReplicationRequest): Promise<Outrun | undefined>;
  /** Stops sending points of the domain to one host, or to all. Returns the hosts that no longer get any. */
  unprotect(query: string, host?: string): Promise<readonly string[]>;
  /** Says which points this host has of another host's domain. */
  heldPoints(id: string): Promise<HeldPoints>;
};

/** The steps of `sojourn recover` and of a failover. */
export type RecoverySide = {
  /**
   * Finds a domain by id or name. Also finds a domain that has never run here, if a migration has brought some of its
   * data.
   */
  find(query: string): Promise<{ id: string; name: string; description: DomainDescription } | undefined>;
  testify(id: string): Promise<Testimony>;
  carryOut(id: string, heard: Heard): Promise<Deed>;
  carryOutAlone(id: string): Promise<Deed>;
  adopt(id: string, word: AdoptionWord): Promise<{ did: string }>;
};

/** Reports the state of domains. These methods only read, and have a time limit: see `control/data-reads.ts`. */
export type StatusSide = {
  /**
   * Returns the reason why a migration of the domain makes no progress; undefined if there is none. Also works for a
   * domain that has never run here.
   */
  problemOf(id: string): Promise<string | undefined>;
  /**
   * Returns the present states of domains in one answer, in the given order; undefined where one cannot be told.
   * `lacking` has the answer of the method `lacking` for the given generations.
   */
  reportAll(asked: readonly ReportRequest[]): Promise<(FullDomainReport | undefined)[]>;
  /**
   * Returns how many blocks the copies on other hosts lack. A copy's generation is the last stay of the domain that
   * the copy contains completely. All copies of one generation are equal, so there is one number for each of the
   * given generations. Only the domain's host knows this.
   */
  lacking(id: string, generations: readonly number[]): Promise<(number | undefined)[]>;
  /** Returns how much memory and CPU time the data process uses. */
  usage(): Promise<ProcessUsage>;
};

/** The methods of the data process, by feature. `data/services/` implements them. */
export type DataSide = {
  domains: DomainSide;
  migrations: MigrationSide;
  plans: PlanSide;
  replication: ReplicationSide;
  recovery: RecoverySide;
  status: StatusSide;
  readonly courier: SeedingSide;
  backups: BackupSide;
  restores: RestoreSide;
  trials: TrialSide;
  /**
   * Dials another host at its request, because that host cannot dial this one. The nonce is a random text from the
   * request. It tells the other host which of its requests the connection answers.
   */
  dialBack(address: string, nonce: string): Promise<void>;
  armFault(spec: string): void;
  stop(): Promise<void>;
};
