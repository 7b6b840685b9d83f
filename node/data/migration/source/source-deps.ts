/**
 * Types of the functions and options that a `SourceDriver` needs, and of what it shares with the files that handle
 * its connection and the memory.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { IfBusy } from "../../../../protocol/pause-policy.ts";
import type {
  SourceContext,
  SourceEffect,
  SourceEvent,
  SourceRecord,
  SourceState,
} from "../../../../protocol/source.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import type { Network } from "../../../transport/network.ts";
import type { Attachment } from "../../attachment/attachment.ts";
import type { DataDeps } from "../../deps.ts";
import type { KeptMemory } from "../../domains/copies/kept-memory.ts";
import type { DamageFilter } from "../../transfer/block-reader.ts";
import type { Packer } from "../../transfer/packing/packer.ts";
import type { RateLimiter } from "../../transfer/rate-limiter.ts";
import type { ReadChecker } from "../../transfer/read-checker.ts";
import type { MachineDriver } from "../machine-driver.ts";
import type { Offers } from "./offers.ts";
import type { SourceMeter } from "./source-figures.ts";
import type { ReplicationAccess } from "./travelling-replication.ts";

/** `leaves` keeps other programs from starting the VM on this host. `stays` allows that again. */
export type Resting = { leaves(): Promise<void>; stays(): Promise<void> };

export type SourceDeps = DataDeps<"clock" | "log" | "faults"> & {
  network: Pick<Network, "dial">;
  hypervisor: Hypervisor;
  attachment: Attachment;
  cores: SpareCores;
  keptMemory: Pick<KeptMemory, "begin" | "expectsReturns" | "forget" | "giveWay" | "keysFor" | "left">;
  /** Absent if the VM cannot be replicated. */
  protection?: ReplicationAccess;
  /** The destination's name, for messages. */
  toName: string;
  /** The operator had paused the VM when the migration began. */
  isPaused: boolean;
  /** Stores that the operator has paused or resumed the VM since, so that a restart of the daemon leaves it so. */
  notePause?(isPaused: boolean): Promise<void>;
  /** The VM is off: it has no memory to copy, and no guest waits for the handover. */
  isOff: boolean;
  filter?: DamageFilter | undefined;
  /** Checks the blocks that are read to be sent. The driver closes it. */
  reads?: ReadChecker | undefined;
  /** The same while the guest uses its own disks. It only withholds blocks, because the latest writes look like damage. */
  directReads?: ReadChecker | undefined;
  /** Ends the other jobs that read the disks. */
  endReaders?(): Promise<void>;
  /** Rejects if such a job has left the guest's file systems frozen. */
  refuseFrozen?(): Promise<void>;
  /**
   * For a VM with qcow2 images: returns the blocks that QEMU reads when it opens them. Call it after
   * `Attachment.fence`.
   */
  openingBlocks?: (() => readonly BlockBitmap[]) | undefined;
  /** For a VM that is off, and that another program could start here: see `RestingDomains`. */
  resting?: Resting | undefined;
  /**
   * Writes a journal record and the ownership and replica labels that belong to it. Resolves when all of them are
   * durable.
   */
  persist(record: SourceRecord): Promise<void>;
  /**
   * Builds the handover's record without writing it. V8 has then compiled the code when a frozen guest waits for it.
   */
  rehearse(): Promise<void>;
  forget(): Promise<void>;
  /** Resolves when it is this VM's turn to copy its memory, or the migration has ended. */
  takeMemoryLock(): Promise<void>;
  /** Called after each pass over the memory, with what the guest changed meanwhile, and its share of CPU time. */
  memoryPassed(remainingBytes: number, cpuShare: number): void;
  /** Called before the VM is frozen. The VM runs on, and is frozen only when the returned promise has resolved. */
  beforeFreeze(): Promise<void>;
  /** Called just before each freeze. If the VM needs a lease to run, gives the destination one, or rejects. */
  lendLease?(): Promise<void>;
  /**
   * Closes the disks and keeps them as a replica, which has the VM's state at the end of `generation` (its time on one
   * host). Also stores their identity, by which later changes are noticed.
   */
  keepReplica(generation: number): Promise<void>;
  /**
   * Called when the guest can no longer write to its disks and the destination has been told. `written`: the blocks
   * that the VM wrote since it came to this host.
   */
  fenced(written: readonly BlockBitmap[]): void;
  /**
   * Called when all memory has been sent. The destination is busy loading it, so there is time to prepare the
   * handover's record.
   */
  loading(): void;
  /** Called after every step of the migration's state machine. */
  changed(state: SourceState): void;
};

export type SourceOptions = {
  /** The address of the destination's data listener. Asked for at each dial, because it may change. */
  address(): Promise<string>;
  stallTimeoutMs: number;
  freezeTimeoutMs: number;
  /** The longest pause, and what may be done with a busy guest. Absent: the defaults. */
  downtimeMaxMs?: number;
  ifBusy?: readonly IfBusy[];
  limiter: RateLimiter;
  /** A connection that has carried this many bytes is replaced while the guest runs. */
  connectionBytesMax: number;
  reconnectDelayMs: { min: number; max: number };
};

/** What a `SourceDriver` shares with the files that handle its connection and the memory. */
export type SourceRun = {
  readonly context: SourceContext;
  readonly deps: SourceDeps;
  readonly options: SourceOptions;
  readonly machine: MachineDriver<SourceState, SourceEvent, SourceEffect>;
  readonly meter: SourceMeter;
  /** Limits the bytes per second of disk and memory together. */
  readonly limiter: RateLimiter;
  /**
   * Asks the destination which blocks it has already, so that they need not be sent. Does so only where that saves
   * time.
   */
  readonly offers: Offers;
  /** Compresses what is sent, where that saves time. */
  readonly packer: Packer;
  /** Aborted when the daemon stops. */
  readonly stopping: AbortSignal;
};
