/**
 * The methods of the data process that the control process calls. They are about this host's VMs and their migrations.
 * Parameters and results must be of types that the structured clone can copy.
 */

import type { DestinationState } from "../../protocol/destination.ts";
import type { Election } from "../../protocol/failover/state.ts";
import type { Choice, CopyAtDestination, DomainDescription } from "../../protocol/messages.ts";
import type { Testimony } from "../../protocol/recovery.ts";
import type { Generation } from "../../protocol/units.ts";
import type { ToldMove } from "../../storage/metadata/forecast-repository.ts";
import type { DomainRecord, PointName, VbdRecord } from "../../storage/metadata/records.ts";
import type {
  BandwidthRule,
  CreateParams,
  DomainRow,
  FullDisk,
  HopReport,
  MigrateOptions,
  MigrationSummary,
  PlanRow,
  PlanVbd,
  SetParams,
  VerifyReport,
} from "../contract/api.ts";
import type { BusyOptions } from "../contract/fields.ts";
import type { Inventory } from "../contract/schemas/hosts.ts";
import type { ProcessUsage } from "../system/process-usage.ts";
import type { CheckSide } from "./check-side.ts";
import type { HeldPoints } from "./held-points.ts";
import type { MeetingSide } from "./meeting-side.ts";
import type { BackupSide, TrialSide } from "./reader-side.ts";
import type { RestoreSide } from "./restore-side.ts";
import type { SeedingSide } from "./seeding-side.ts";

/**
 * A VM that might be migrated to another host. `bytesNeeded` is the disk space that its virtual disks occupy at the
 * source.
 */
export type Candidate = { domain: DomainDescription; generation: number; bytesNeeded: number };

/** How much of a host's memory or storage (`pool`) a VM would take, and how much of it is spare now. */
export type RoomNeed = { pool: string; bytes: number; spareBytes: number };

/** A host's answer on whether it would accept a VM: the disk copies it already has, or why it refuses. */
export type Probe =
  | {
      copies: readonly CopyAtDestination[];
      /** The SHA-256 of each layer that the host lacks; missing if it lacks none. */
      layers?: readonly string[];
      room?: readonly RoomNeed[];
    }
  | { refusal: string };

/**
 * A host's answer to a probe. `exact` is set if that host's copy is identical to a recovery point (snapshot) of the VM.
 */
export type PlannedProbe = Probe & { exact?: { host: string; point: PointName } };

/** A possible destination of a migration, with what would be sent of each virtual disk. */
export type Way = { host: string; roundTripMs?: number; vbds: readonly PlanVbd[] };

/** `isUnwatched`: the forecast rests on earlier measurements, and the guest is not watched for it. */
export type ForecastOptions = BusyOptions & { isUnwatched?: boolean };

export type Foretold = Pick<PlanRow, "memoryBytes" | "forecast" | "accuracy">;

/** A running VM, and what it needs from its host. `needs` is a text that only its hypervisor's code understands. */
export type Needy = { domain: DomainDescription; needs: string };

/** Something that a host lacks to run a VM. `isFatal`: without it, the VM cannot run there. */
export type HostDifference = { text: string; isFatal: boolean };

/** The result of `release`: how the VM can run without Sojourn from now on. `lines` are texts for the user. */
export type ReleasedHere = {
  vbds: readonly { name: string; path: string }[];
  file?: string;
  lines: readonly string[];
};

/**
 * A left-over file: one that belongs to a VM and is still on this host, although the host does not use it any more.
 * `generation` is the newest state of the disk that is complete in the file, or 0 if none is. `stays`: Sojourn did not
 * create the file, and so never deletes it.
 */
export type LeftOver = {
  domain: string;
  path: string;
  bytes: number;
  generation: number;
  reason: string;
  stays?: true;
};

/** `left`: the paths that stay, because Sojourn did not create them, or they are in use. */
export type Purged = { removed: readonly LeftOver[]; left: readonly string[] };

/**
 * Asks that `host` get a recovery point of the VM every `everyMs`. If the host has a schedule, the options that are absent
 * stay as they are. `name`: that host's name, for messages.
 */
export type ReplicationRequest = {
  host: string;
  name: string;
  /** One minute by default. */
  everyMs?: number;
  /** The operator has not named the host. So if it is a stand-in, it stays one. */
  keepsChoice?: boolean;
  bandwidth?: readonly BandwidthRule[];
  keep?: number;
  quiesce?: boolean;
  /** Do not ask the host first whether it would keep the copy. */
  isUnasked?: true;
};

/**
 * The state of a VM's replica on another host. `point`: the last recovery point that is complete there. `problem`: why
 * the next point has not arrived. `leftBytes`: how much of the point in progress is still to be sent.
 */
export type ReplicaStatus = {
  host: string;
  everyMs: number;
  point?: PointName;
  problem?: string;
  /** The other host refuses the points again and again, so waiting does not help. */
  isRefused?: true;
  leftBytes?: number;
  /** Set while the replica is compared with the disks. */
  comparison?: { reason: string; leftBytes: number; totalBytes: number };
  keep?: number;
  quiesce?: true;
  bandwidth?: readonly BandwidthRule[];
  /** Why the guest's file systems were not frozen for the last point. */
  notFrozen?: string;
  /** The VM is off, and the last point contains all its writes. */
  isLast?: true;
  /** How much the VM has changed since the point, if that is known. */
  behindBytes?: number;
  sentBytesPerSecond?: number;
};

/** The write rate and the transfer rate of a VM that writes faster than it can be replicated. */
export type Outrun = { writtenBytesPerSecond: number; sentBytesPerSecond: number };

export type Resize = { vbd: string; sizeBytes: number };

/** The result of `change`: the VM's new record, and texts for the user. */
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
  /** Disks whose writes wait because a file system is full. */
  fullDisks?: readonly FullDisk[];
  /** Set while a disk's path does not lead to the file that the guest uses. */
  replacedDisk?: { says: string; remedy: string };
  hangingDisks?: NonNullable<DomainRow["hangingDisks"]>;
  foreignPaths?: NonNullable<DomainRow["foreignPaths"]>;
  /** The reason why some of the guest's writes may not have been noticed; absent if all were. */
  untrusted?: string;
  saveWarnings?: NonNullable<DomainRow["saveWarnings"]>;
  /** The replicas on other hosts that replication keeps up to date; absent if there are none. */
  protection?: readonly ReplicaStatus[];
  /**
   * The way in which the guest reaches its virtual disks: directly, or through the daemon. Absent while it has none.
   */
  attachment?: string;
  /** The NBD address of each virtual disk that the daemon exports. */
  uris?: Readonly<Record<string, string>>;
};

/**
 * A VM whose state `reportAll` shall report. The caller passes the record, so the data process need not read it again.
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
 * The distribution of a set of blocks over a disk. `bytes`: their total size. `cells`: how full each map cell is, from
 * 0 (empty) to 255 (full), on a logarithmic scale.
 */
export type VbdCells = { bytes: number; cells: Uint8Array };

/**
 * A map of a virtual disk. It has a lane for each generation (the VM's time on one host), the newest first. Each block
 * is in one lane only: that of the generation that last wrote it. If a device cannot tell which blocks were never
 * written, the lane of the oldest generations is absent.
 */
export type VbdMapRows = {
  sizeBytes: number;
  from: number;
  to: number;
  cellBytes: number;
  lanes: readonly (VbdCells & { first: Generation; last: Generation; open?: true })[];
  /** The blocks that the destination does not have yet, while the VM migrates. */
  missing?: VbdCells;
  /**
   * Why write tracking since the VM's arrival cannot be trusted. The current generation's lane then has every block.
   */
  untrusted?: string;
};

/** The answers of both hosts about the VM. `recover` decides from them what to do. */
export type Heard = {
  asked: Testimony;
  theirs: Testimony;
  /** The VM's description, as the other host sent it. It is needed if this host never had the VM. */
  description: DomainDescription | undefined;
};

/** Why the operator adopted a VM (took it over without the former owner's consent), and what was known at that time. */
export type AdoptionWord = {
  reason: string;
  user: string;
  /** The highest generation that another host is said to have. (A VM's generation grows by one with each move.) */
  heard: number;
  rival: Testimony | undefined;
  /** The name of the recovery point from which the VM goes on; by default the newest one. */
  point?: string;
  /** The operator has chosen this state, and has given up later ones on other hosts. */
  isChosen?: boolean;
  /** The operator gives up this host's other recovery points, so they are not set aside. */
  dropPoints?: boolean;
  /** The VM is in post-copy from a host that was revoked. It goes on from the point that the replica had. */
  isSourceLost?: boolean;
  /** The votes, if the VM's voters have elected this host; absent if an operator adopts the VM. */
  election?: Election;
  /** With `election`: when the former owner's first missed lease renewal was due. */
  silentSinceMs?: number;
  /** With `election`: whether the former host was up. */
  wasUp?: boolean;
  /** Names the hosts whose replicas were damaged. */
  passedOver?: string;
};

/**
 * What the data process did for `recover`, as a text for the user. `isStale`: it did nothing, because the VM had
 * changed since the hosts were asked.
 */
export type Deed = { did: string } | { isStale: true };

/** Creates, starts, stops, changes and removes this host's VMs. */
export type DomainSide = {
  /** Creates a VM. `notes` are texts for the user: in what way the new VM differs from the request. */
  create(params: CreateParams): Promise<{ record: DomainRecord; notes: readonly string[] }>;
  /**
   * Returns the machine types that this host's QEMU offers. Returns none if there is no QEMU, or if `config`, the
   * settings of a new VM, names a machine type already.
   */
  machines(config?: string): Promise<readonly string[]>;
  /**
   * Adds a machine type to the settings of a new QEMU VM: one that this host (`here`) and all others (`elsewhere`)
   * offer.
   */
  withMachine(
    config: string,
    machines: { here: readonly string[]; elsewhere: readonly (readonly string[])[] },
  ): Promise<string>;
  /** Adds a balloon that reports free pages to the settings of a new QEMU VM. */
  withBalloon(config: string): Promise<string>;
  /** Call this when the VM has got a backup, or that was forgotten: it decides whether its autostart is held back. */
  backupChanged(domain: string): Promise<void>;
  /** `isUnattended`: no operator has asked for it, so a device that holds other data is refused. */
  start(query: string, options?: { isUnattended: boolean }): Promise<DomainRecord>;
  halt(query: string, options?: { isDrain?: boolean }): Promise<DomainRecord>;
  /** True if the guest is known to have ended. A hypervisor that does not answer may still run it. */
  hasEnded(query: string): Promise<boolean>;
  destroy(query: string): Promise<DomainRecord>;
  /**
   * Removes the VM from this host, and returns the files and devices that were not removed. Throws MIGRATION_BUSY,
   * DOMAIN_STATE.
   */
  purge(id: string): Promise<readonly string[]>;
  /**
   * Ends Sojourn's management of the VM. The host then runs it from the same disks without Sojourn. Throws
   * MIGRATION_BUSY, DOMAIN_STATE, RELEASE_REFUSED.
   */
  release(id: string): Promise<ReleasedHere>;
  /** Lists the left-over files of this host. */
  leftOver(): Promise<readonly LeftOver[]>;
  /** Deletes the left-over files of one VM. Files that Sojourn did not create stay, and their paths are returned. */
  removeLeftOver(id: string): Promise<Purged>;
  /** Enlarges a disk and returns its new record. Throws MIGRATION_BUSY, USAGE, VBD_DEVICE_SMALL, VBD_RESIZED. */
  resize(query: string, request: Resize): Promise<VbdRecord>;
  /**
   * Changes the VM's name, memory, settings or disks. Changes nothing if it throws: MIGRATION_BUSY, DOMAIN_STATE,
   * USAGE, HYPERVISOR_BAD_SPEC.
   */
  change(request: SetParams): Promise<ChangedDomain>;
  /** See `CommonCpu.offer`. Undefined if this host has no such hypervisor, or if that cannot compare processors. */
  cpuOffer(hypervisor: string): Promise<string | undefined>;
  /** Gives a VM the processor that these hosts have in common, and returns notes for the user. Throws like `change`. */
  setCommonCpu(
    id: string,
    offers: readonly { hostName: string; offer: string }[],
  ): Promise<readonly string[]>;
  /**
   * Returns the VM's record with the present sizes of its virtual disks, and its present settings. Throws VBD_RESIZED.
   */
  fitting(query: string): Promise<DomainRecord>;
  verify(query: string): Promise<VerifyReport>;
};

/** Migrates this host's VMs, and tells other hosts whether their VMs could run here. */
export type MigrationSide = {
  /** Begins to connect to the destination of a migration that is about to be asked for. Does not wait for that. */
  dialAhead(host: string): Promise<void>;
  migrate(
    query: string,
    to: { host: string; name: string },
    options: MigrateOptions & { first?: boolean },
  ): Promise<HopReport>;
  /**
   * Cancels the VM's migration. Returns its id when it is certain that the VM stays here; undefined if none was
   * running.
   */
  cancel(id: string): Promise<string | undefined>;
  /**
   * Limits the speed of the VM's migration. Returns the migration's id; undefined if the VM has no running or waiting
   * migration.
   */
  limitBandwidth(id: string, rules: readonly BandwidthRule[]): Promise<string | undefined>;
  /** Throws the error with which this host would refuse to begin a migration of the VM now, to any host. */
  refuseImmovable(id: string): Promise<void>;
  /** Returns why this host would refuse to begin a migration of any VM; undefined if nothing is known. */
  whyNoneMoves(): Promise<string | undefined>;
  /** Returns the disk space that neither this host nor an arriving VM needs. Kept memory counts as spare. */
  spareBytes(): Promise<number>;
  /** Returns the memory that a further VM with these settings can get here; undefined if this host sets no limit. */
  freeMemory(domain: { hypervisor: string; config: string }): Promise<number | undefined>;
  /** Answers another host that asks whether its VM could move here. */
  probe(candidate: Candidate & { source: string }): Promise<Probe>;
  /**
   * Returns what another host must have to run this VM, besides what the VM's settings say. Returns undefined if there
   * is nothing to compare.
   */
  needs(id: string, forceCpu?: boolean): Promise<string | undefined>;
  /** Returns what this host lacks to run a VM of another host. */
  differences(needy: Needy): Promise<readonly HostDifference[]>;
};

/** Predicts what a migration would send, and how long it would take. */
export type PlanSide = {
  /** Returns what a migration of the VM would send to each host that has answered a probe. */
  plan(query: string, probes: readonly PlannedProbe[]): Promise<(readonly PlanVbd[])[]>;
  /** Returns how long a migration of the VM to each host would take. `vbds` in each `Way` says what it would send. */
  forecast(query: string, ways: readonly Way[], options?: ForecastOptions): Promise<Foretold[]>;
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
   * Returns a map of a virtual disk: in which generation (the VM's time on one host) each part was last written. Throws
   * DOMAIN_FROZEN, VBD_UNKNOWN.
   */
  vbdMap(query: string, part: VbdPart): Promise<VbdMapRows>;
};

/** Sets up and ends the replication of this host's VMs. */
export type ReplicationSide = {
  /** Starts to replicate the VM to another host. Throws PROTECTION_REFUSED, USAGE. */
  protect(query: string, request: ReplicationRequest): Promise<DomainRecord>;
  /** Returns the write and transfer rates if the VM writes too fast to replicate; undefined if not, or if unknown. */
  outrun(query: string, host: string): Promise<Outrun | undefined>;
  /** Stops sending recovery points of the VM to one host, or to all. Returns the hosts that no longer get any. */
  unprotect(query: string, host?: string): Promise<readonly string[]>;
  /** Sends a new point to each replica whose point is too old for the failover that the VM has just got. */
  failoverBegun(id: string): Promise<void>;
  /** Asks a host for its point of the VM, and forgets the point if it is gone. Never rejects. */
  confirmPoint(id: string, host: string): Promise<void>;
  /** Returns the host whose schedule a migration to `to` would move to this host. */
  scheduleComingHere(id: string, to: string): Promise<string | undefined>;
  /** Sets the host to which a schedule goes when the VM moves to `choice.home`. */
  choose(id: string, choice: Choice): Promise<void>;
  /** Says which recovery points this host has of another host's VM. */
  heldPoints(id: string): Promise<HeldPoints>;
  /** Says between which hosts, by name, a migration would move the VM's schedules. */
  changesOfMove(query: string, to: string): Promise<{ from: string; to: string }[]>;
  /**
   * Sends one recovery point now, so that a migration to that host sends only the later writes. Throws
   * PROTECTION_REFUSED.
   */
  copyAhead(query: string, to: { host: string; name: string }): Promise<void>;
  /** Returns the hosts to which a VM of this host is replicated, also if it has only just arrived. */
  replicaHosts(query: string): Promise<string[]>;
  /** How many bytes the `copyAhead` with the same query and host has left to send; undefined while that is unknown. */
  copyAheadLeft(query: string, host: string): Promise<number | undefined>;
  /** Makes the `copyAhead` with the same query and host reject. What has arrived stays. */
  endCopyAhead(query: string, host: string): Promise<void>;
};

/** The steps of `sojourn recover` and of a failover. */
export type RecoverySide = {
  /** Finds a VM by id or name. Also finds a VM that has never run here, if a migration has brought some of its data. */
  find(query: string): Promise<{ id: string; name: string; description: DomainDescription } | undefined>;
  testify(id: string): Promise<Testimony>;
  /** Starts checking the local replica for a takeover. Resolves after the attempt to repair known damage. */
  checkReplica(id: string): Promise<void>;
  /** Says why a takeover could not keep the replica's other points; undefined if it could. */
  pointsObstacle(id: string): Promise<string | undefined>;
  /** Does the slow part of a failover's `adopt` ahead. Throws POINTS_KEPT. */
  setPointsAside(id: string): Promise<void>;
  carryOut(id: string, heard: Heard): Promise<Deed>;
  carryOutAlone(id: string): Promise<Deed>;
  adopt(id: string, word: AdoptionWord): Promise<{ did: string }>;
  /** Marks this host's copy of a lost VM as `gone`, and stops its guest if one still exists. Keeps the disks. */
  retire(id: string): Promise<void>;
  /**
   * Aborts an incoming migration. A prepared one stays if its source could still hand the VM over or take it back, or if it
   * has all blocks: that state may exist nowhere else.
   */
  endReception(id: string, arrival: { migration: string; isSourceRevoked: boolean }): Promise<void>;
  /**
   * Ends the guest and the migration of a VM whose missing blocks will never arrive, and keeps its disks aside. Returns
   * their paths. Does nothing if the VM is not in post-copy.
   */
  abandonPostCopy(id: string): Promise<readonly string[]>;
  /** Returns the name of the recovery point that a VM with missing blocks can go back to. Reads its undo logs. */
  fallback(id: string): Promise<string | undefined>;
};

/** Reports the state of VMs. These methods only read, and have a time limit: see `control/data-reads.ts`. */
export type StatusSide = {
  /**
   * Returns the reason why a migration of the VM makes no progress; undefined if there is none. Also works for a VM
   * that has never run here.
   */
  problemOf(id: string): Promise<string | undefined>;
  /**
   * Returns the VMs' current states in request order; undefined where unknown. Each report includes the result of
   * `lacking()` for the requested generations.
   */
  reportAll(asked: readonly ReportRequest[]): Promise<(FullDomainReport | undefined)[]>;
  /**
   * Returns how many blocks the copies on other hosts lack. A copy's generation is the last generation that the copy
   * contains completely. All copies of one generation are equal, so there is one number for each of the given
   * generations. Only the VM's host knows this.
   */
  lacking(id: string, generations: readonly number[]): Promise<(number | undefined)[]>;
  /** Returns the ids of the VMs that are being restored here, and of those that a backup, export or test boot reads. */
  transfers(): Promise<{ restored: string[]; read: string[] }>;
  inventory(): Promise<Inventory>;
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
  readonly seeding: SeedingSide;
  backups: BackupSide;
  checks: CheckSide;
  restores: RestoreSide;
  trials: TrialSide;
  /** Dials back a host that cannot dial this one. `nonce` identifies that host's request. */
  dialBack(address: string, nonce: string): Promise<void>;
  meetings: MeetingSide;
  armFault(spec: string): void;
  stop(): Promise<void>;
};
