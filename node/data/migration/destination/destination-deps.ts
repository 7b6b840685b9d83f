/**
 * Types of the functions that a `DestinationDriver` calls, and of what it shares with the files that receive blocks
 * and memory for it.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type {
  DestinationEffect,
  DestinationEvent,
  DestinationRecord,
  DestinationState,
} from "../../../../protocol/destination.ts";
import type { GenerationLogEntry } from "../../../../protocol/generation-log.ts";
import type {
  Choice,
  CopyAtDestination,
  DomainDescription,
  Lack,
  Point,
  PointsLost,
  ReplicaNote,
  Schedule,
  SyncChoice,
  VbdIndex,
} from "../../../../protocol/messages.ts";
import type { Generation } from "../../../../protocol/units.ts";
import type { SumFile } from "../../../../storage/sums/sum-file.ts";
import type { FaultPoints } from "../../../errors/fault-points.ts";
import type { IncomingMemory } from "../../../hypervisors/hypervisor.ts";
import type { Log } from "../../../system/log.ts";
import type { Copies } from "../../attachment/attachment.ts";
import type { MemoryArrival } from "../../domains/copies/kept-memory.ts";
import type { MachineDriver } from "../machine-driver.ts";
import type { KnownDisks } from "./offer-reception.ts";

/** The part of the source's `prepare` message that this host must store, such as the VM's generation log. */
export type PreparedState = {
  generation: Generation;
  log: readonly GenerationLogEntry[];
  replicas: readonly ReplicaNote[];
  written: readonly BlockBitmap[];
};

/** The result of examining this host's copies. `point` is set if they equal that recovery point exactly. */
export type Examination =
  | { copies: readonly CopyAtDestination[]; point?: Point; pointsLost?: PointsLost }
  | { refused: { code: string; reason: string } };

/** A disk whose unchanged blocks the source does not send, and does not compare. */
export type TrustedCopy = { vbd: VbdIndex; path: string; sums: SumFile };

export type DestinationDeps = {
  log: Log;
  faults: FaultPoints;
  /** Returns how much memory is left for this host's processes once the arriving VMs have their memory. */
  spareMemoryBytes(): number;
  examine(domain: DomainDescription, generation: Generation): Promise<Examination>;
  /** Stores the VM's replication schedules, so that this host continues them. */
  keepSchedules?(schedules: readonly Schedule[]): Promise<void>;
  keepChoices?(choices: readonly Choice[]): Promise<void>;
  /** Called if the source says that the VM was ever exported. */
  noteExport?(): void;
  /** Stores what the VM's other replicas lack. Does nothing unless all blocks of the VM have just arrived. */
  keepLacks?(lacks: readonly Lack[]): Promise<void>;
  /** Opens this host's copies of the disks for the arriving blocks. No VM uses them yet. */
  openCopies(domain: DomainDescription, choices: readonly SyncChoice[]): Promise<Copies>;
  /** Returns the old copies whose unchanged blocks are reused without comparison. Call this after `openCopies`. */
  trustedCopies?(): readonly TrustedCopy[];
  /** Called when the VM has all its blocks. `areDisksSound`: none is unchecked or damaged. Never rejects. */
  checkLater?(known: { areDisksSound: boolean }): Promise<void>;
  closeCopies(copies: Copies | undefined): Promise<void>;
  /** This host's other disks. The source sends hashes first, and blocks that are found here need not be sent. */
  knownDisks(): Promise<KnownDisks>;
  /** The memory that the VM had when it last ran here, if this host has kept it. */
  keptMemory: MemoryArrival;
  /** Resolves when the journal record is durable, with the ownership, log and replica labels that belong to it. */
  persist(record: DestinationRecord, prepared: PreparedState | undefined): Promise<void>;
  /**
   * Builds the journal record `owner`, which makes this host the VM's owner, but does not write it. This only makes V8
   * compile the code, so that a frozen guest does not have to wait for that later.
   */
  rehearse(): Promise<void>;
  forget(): Promise<void>;
  prepareMemory(domain: DomainDescription): Promise<IncomingMemory>;
  /** Resolves when it is this VM's turn to load its memory, or the migration has ended. */
  takeMemoryLock(): Promise<void>;
  /** Ends the half-received guest of this VM, also one that arrived before a restart of the daemon. */
  discardMemory(domain: DomainDescription | undefined): Promise<void>;
  /** Whether the guest that was received has certainly ended. False for a VM that is off. */
  hasGuestEnded(): Promise<boolean>;
  /** Why `resume` has found no guest to run; undefined if it has found one. */
  whyGuestLost(): string | undefined;
  /** Called before `prepare`: the guest is to stay paused here, or to run, whatever `begin` has said. */
  keepPause?(isPaused: boolean): void;
  /** Durably records which blocks are missing: those in `missing`, and those that arrived but are not flushed yet. */
  keepMissing(missing: readonly BlockBitmap[]): Promise<void>;
  /** Prepares `resume` before the handover. `loaded` resolves when the VM's memory has arrived. */
  stage(loaded: Promise<unknown>, hooks: ResumeHooks): Promise<void>;
  unstage(): Promise<void>;
  /**
   * Exports the disks for the new generation (the VM's time on this host), with a log of all writes, and lets the VM
   * run. A VM that was off at its source stays off.
   */
  resume(copies: Copies | undefined, generation: Generation, hooks: ResumeHooks): Promise<Copies>;
  changed(state: DestinationState): void;
};

export type ResumeHooks = { needBlocks: (event: DestinationEvent) => void; nothingMissing: () => void };

/** What a `DestinationDriver` shares with the files that receive blocks and memory for it. */
export type DestinationRun = {
  readonly domain: DomainDescription;
  readonly deps: DestinationDeps;
  readonly machine: MachineDriver<DestinationState, DestinationEvent, DestinationEffect>;
  /** Ends the migration with this error, unless the VM has been handed over to this host. */
  failBeforeHandover(error: unknown): void;
};
