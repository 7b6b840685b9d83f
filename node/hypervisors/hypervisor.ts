/**
 * The interface between Sojourn and a hypervisor. An adapter is the code that implements it for one hypervisor. Every
 * adapter passes `test/contract/hypervisor.contract.ts`.
 *
 * A VM has one or more processes of its own that outlive the daemon. So an adapter keeps no state that it cannot find
 * again in the VM's folder. Only the data process has adapters.
 */

import type { HostDifference } from "../ipc/data-side.ts";
import type { LowerFile } from "./backing-chain.ts";
import type { ManagedOverlays, ReadOnlyFiles } from "./layer-support.ts";
import type { ManagedMachines } from "./managed-machines.ts";
import type { ExtentFinder } from "./memory-extents.ts";
import type { MemoryPass } from "./memory-passes.ts";
import type { VolumeStore } from "./volume-stores.ts";

/** The kinds of VMs. TypeScript refuses a table of hypervisors that lacks one of them. */
export type HypervisorKind = "libvirt" | "qemu" | "wasm" | "xen";

/** How the hypervisor reaches a VM's disk: our NBD export on a unix socket. */
export type VbdAttachment = {
  name: string;
  sizeBytes: number;
  socketPath: string;
  exportName: string;
  /**
   * The disk's file or device on this host. Needed to adopt a VM started by another program, because such a VM opens
   * the file directly.
   */
  path?: string;
  /** The disk is the file of a qcow2 image, and `sizeBytes` is the size to which the file may grow. */
  isQcow2?: true;
  /** The qcow2 image's read-only backing chain, top first. */
  layers?: readonly LowerFile[];
};

export type DomainSpec = {
  id: string;
  name: string;
  memoryBytes: number;
  /** The VM's settings for its hypervisor, as JSON. For `wasm` these are the workload, the seed and so on. */
  config: string;
  vbds: readonly VbdAttachment[];
};

/** The facts about a VM that this host gets before the VM migrates here. */
export type ArrivingDomain = Pick<DomainSpec, "memoryBytes" | "config"> & { vbds: readonly unknown[] };

/**
 * `suspended`: the vCPUs are stopped, and the VM can be resumed. `incoming`: the VM waits for its memory stream, or has
 * received it. `shutoff`: no process. `crashed`: the guest failed or died; `detail` says why.
 */
export type DomainState = "running" | "suspended" | "incoming" | "shutoff" | "crashed";

/** True if the VM has no guest, so that nothing can write to its disks. */
export function isOff(state: DomainState): boolean {
  return state === "shutoff" || state === "crashed";
}

/** True if the guest is known to have ended. A hypervisor that does not answer may still run it. */
export function hasEnded({ state, isSilent }: DomainStatus): boolean {
  return isOff(state) && isSilent !== true;
}

/** `isSilent`: the process exists but does not answer, perhaps only for a moment. */
export type DomainStatus = {
  state: DomainState;
  detail?: string;
  isSilent?: true;
  /** The guest has powered off or panicked, but its process is still there, and may have the disks open. */
  holdsDisks?: true;
  /**
   * Disks with a write that waits in the hypervisor because the host's storage is full. The VM counts as running, but
   * its guest is stopped until there is space.
   */
  fullVbds?: readonly number[];
};

/** The downtime limit, for hypervisors that decide themselves when to pause the guest. */
export type PauseLimit = {
  /** Pause the guest only when at most this much memory is left to send. Varies with the link's speed. */
  restBytesMax(): number;
  /** True if `freeze` must pause the guest as soon as the remaining memory is within `restBytesMax`. */
  isUrgent(): boolean;
  /** If the hypervisor pauses the guest before `freeze`, the guest resumes within this time. */
  readonly unaskedMsMax: number;
  /** Called during `freeze`, as soon as the guest is known to have stopped: `agoMs` ago. */
  stopped(agoMs: number): void;
  /** Called during `freeze` if a guest that had stopped runs again, and will be stopped later. */
  resumed(): void;
};

/** `gapMsMax`: the longest time for which the cap should keep the guest from running. */
export type CapWish = { cores: number; gapMsMax: number };

/** Slows a guest that writes memory faster than its migration sends it. No cap may outlive the process that set it. */
export interface CpuCap {
  /** Measures for a moment how many cores the guest's vCPUs keep busy. */
  usedCores(id: string): Promise<number>;
  /**
   * Limits the vCPUs to `wish.cores` cores in total. Returns the actual cap, which is higher if the hypervisor cannot
   * go that low. Rejects with the reason if this host cannot cap the guest.
   */
  set(id: string, wish: CapWish): Promise<number>;
  /** Lifts the cap, also one that an earlier process has set. Idempotent, and cheap if there is none. */
  lift(id: string): Promise<void>;
}

/** A measurement of a running guest. `usedBytes`: at most this much of its memory holds data. Undefined: not known. */
export type MemoryUse = { usedBytes: number | undefined; writtenBytesPerSecond: number | undefined };

/** `cacheBytesMax`: the host's memory that the hypervisor may take to send only the changes of pages. */
export type StreamOptions = { cacheBytesMax?: number };

/** The hypervisor's live memory stream of a VM that leaves this host. */
export interface OutgoingMemory {
  /** The stream's bytes. The hypervisor produces no more than the reader takes. */
  readonly stream: AsyncIterable<Uint8Array>;
  /** Finds the guest's memory in `stream`. Missing if the adapter does not know the stream's format. */
  readonly extents?: ExtentFinder;
  /** True if the hypervisor itself sends only the changes of pages, from its third pass on. */
  readonly sendsChanges?: boolean | undefined;
  /**
   * Calls `listener` after each pass over the memory. `converged`: so little memory is left that the guest can be
   * frozen for the rest.
   */
  onPass(listener: (pass: MemoryPass) => void): void;
  /** Roughly how long the hypervisor needs to stop a guest here and start it there. Missing if that is negligible. */
  readonly switchMs?: number | undefined;
  /** Sets the downtime limit. Call it once, before `freeze`. Missing if `freeze` stops the guest at once. */
  keepTo?(limit: PauseLimit): void;
  /**
   * Stops the VM. Resolves when it no longer runs and issues no more I/O. Further passes may be needed before that, so
   * keep reading the stream. Rejects if `thaw` or `cancel` comes first.
   */
  freeze(): Promise<void>;
  /**
   * True if the hypervisor has stopped the VM before `freeze` was called, because no memory was left to copy. If
   * `freeze` does not follow soon, the VM runs on, and all of its memory must be sent again.
   */
  isStopped?(): boolean;
  /**
   * True while the operator has the guest paused. After `freeze`: true if that was so at the freeze. Neither `thaw` nor
   * `cancel` resumes such a guest. Missing if a paused guest cannot be frozen.
   */
  isPaused?(): boolean;
  /**
   * After `freeze`: for how many milliseconds the VM has been stopped. Missing if `freeze` itself takes no noticeable
   * time.
   */
  stoppedForMs?(): number;
  /**
   * Resolves with the stream's total length in bytes, once all of it was given to `stream`. Call this after `freeze`,
   * once the disks' dirty blocks have been read. Some hypervisors hold back the last memory until then.
   */
  ended(): Promise<number>;
  /**
   * After or during `freeze`: lets the VM run on here. The stream continues with further passes. This must not wait for
   * the stream's reader, which may be waiting for a link that is dialled only after the thaw.
   */
  thaw(): Promise<void>;
  /**
   * Ends the stream. A running VM keeps running. A frozen one stays frozen; with `mayRun` it may also run on, because
   * the caller resumes it next.
   */
  cancel(options?: { mayRun: boolean }): Promise<void>;
}

/** A VM that is being received: takes its memory, then waits suspended. */
export interface IncomingMemory {
  /**
   * Gives bytes to the hypervisor. Resolves when the hypervisor has taken them, so that a slow hypervisor slows down
   * the sender. The caller may then reuse `data`.
   */
  write(data: Uint8Array): Promise<void>;
  /**
   * Resolves when `memoryBytes` of stream were taken and the VM's state is complete. Rejects if the stream is not a
   * valid state.
   */
  loaded(memoryBytes: number): Promise<void>;
  /** Ends the incoming VM. Idempotent. */
  discard(): Promise<void>;
  /** Calls `listener` when the VM has ended, whatever ended it. It may be called even after the VM was resumed. */
  onLoss?(listener: () => void): void;
  /**
   * True if the incoming VM has ended. The migration can still go on: if the source begins its memory stream again, a
   * new VM may take the place of the ended one.
   */
  isLost?(): boolean;
}

/** Tells a user how to run a VM without Sojourn. `file`: a configuration for another program. `lines`: what to type. */
export type Release = { file?: { path: string; text: string }; lines: readonly string[] };

/**
 * The changes that `sojourn set` makes in the settings of a VM that is off.
 *
 * `settings`: new values as JSON. An object changes only the fields that it names, and null removes a setting. `nics`:
 * network cards to add, or to connect to another bridge if the VM has a card of that address. `vbdsBefore`: the names
 * of the VM's disks before the change. `formerVbds`: for each disk that it has afterwards, its name before; undefined
 * for a new one.
 */
export type SettingsChange = {
  settings?: string;
  cpus?: number;
  nics: readonly { mac?: string; bridge: string }[];
  removedNics: readonly string[];
  vbdsBefore: readonly string[];
  formerVbds: readonly (string | undefined)[];
};

/** `notes` tell the user what else has changed, such as the address of a new network card. */
export type ChangedSettings = { config: string; notes: readonly string[] };

export type Refusal = { says: string; remedy: string };

/**
 * Prevents another program, such as libvirt, from starting a VM during and after an offline migration. Each method's
 * change is durable when the method resolves.
 */
export type RestingDomains = {
  /** Keeps the other program from starting the VM here, because another host may own it from now on. */
  leaves(spec: DomainSpec): Promise<void>;
  /** Like `leaves`, but keeps the list of old disks if the VM has left already. */
  staysAway(spec: DomainSpec): Promise<void>;
  /**
   * Call this at the daemon's start for each VM that this host owns. Creates the VM's folder if it is missing or damaged.
   * Without it, a running guest counts as off.
   */
  findsOwned(spec: DomainSpec): Promise<void>;
  /** Throws HYPERVISOR_BAD_SPEC if the other program would refuse the definition in these settings. */
  refuseUndefinable(config: string): Promise<void>;
  /** Says why the other program has refused the definition of a VM that this host owns; undefined if it has not. */
  refusalOf(config: string): Refusal | undefined;
  /** Call this when a restore has replaced the VM's disks here. It then keeps the settings that belong to this host. */
  keepHostSettings(spec: DomainSpec): Promise<void>;
  /** Looks in the other program for a VM with the same name or UUID. Returns its name, or undefined. */
  namesakeOf(config: string): Promise<string | undefined>;
  /** Undoes `leaves`: the VM remains here after all. */
  stays(domain: Pick<DomainSpec, "config">): Promise<void>;
  /**
   * Call this when another host's data has replaced the disks that the VM left here. The other program forgets the
   * definition and the saved memory that belonged to the old data.
   */
  forgetStay(spec: DomainSpec): Promise<void>;
  /** Gives the other program the VM's definition, because this host owns the VM now. Idempotent. */
  arrives(spec: DomainSpec): Promise<void>;
};

/** Result of a guest's check of its own data: how much it checked, and the first few errors as text. */
export type VerifyResult = { ok: boolean; blocksChecked: number; pagesChecked: number; errors: string[] };

/** A host's answer to `CommonCpu.offer`. It may be wrong. */
export type CpuOffer = { hostName: string; offer: string };

/** Gives a VM only those features of the processor that several hosts have. */
export interface CommonCpu {
  /** Describes the processor that guests get on this host. */
  offer(): Promise<string>;
  /** Returns `settings` for `changeSettings`, or changes the definition that a `Manager` keeps. Throws USAGE. */
  choose(
    config: string,
    offers: readonly CpuOffer[],
  ): Promise<{ settings?: string; notes: readonly string[] }>;
}

/** Tells whether a VM that runs on one host can run on another. */
export interface Compatibility {
  readonly commonCpu?: CommonCpu;
  /**
   * Returns the VM's settings, plus the values read from the running guest. Throws HYPERVISOR_IMMOVABLE if the VM
   * cannot migrate to any host. Called before a VM is adopted, and before anything is copied.
   */
  survey(spec: DomainSpec): Promise<string>;
  /**
   * Throws HYPERVISOR_IMMOVABLE if the hypervisor would refuse to send the VM's guest. Unlike `survey`, this is not
   * called for recovery points and backups. The VM may be off. Missing if the hypervisor cannot tell in advance.
   */
  refuseBlocked?(id: string): Promise<void>;
  /**
   * Throws if this host could not run an arriving VM, because it lacks something or does not allow it. Called before
   * anything is copied, and also when the user only asks for a plan. May take a second.
   */
  tryOut(domain: ArrivingDomain): Promise<void>;
  /**
   * Returns what a VM needs of a host besides its settings, such as features of the processor. Another host
   * passes this text to `differences`. Undefined if the settings say everything. The VM may be off.
   * `forceCpu`: the operator accepts a processor that lacks features.
   */
  needs(domain: Pick<DomainSpec, "id" | "config">, forceCpu: boolean): Promise<string | undefined>;
  /** The memory that the hypervisor takes for a VM, besides the VM's own. Missing if it is not counted. */
  overheadBytes?(domain: Pick<DomainSpec, "config" | "memoryBytes">): number;
  /** Says why this host could not boot its replica of a VM in a failover. Missing if `tryOut` checks all that. */
  bootObstacle?(config: string): Promise<string | undefined>;
  /**
   * Returns what this host lacks to run another host's VM. `needs` is the result of `needs()` on that host, and may be
   * wrong. `freeBytes`: the memory that is free for guests; undefined if it is not to be checked.
   */
  differences(
    domain: Pick<DomainSpec, "config" | "memoryBytes">,
    needs: string,
    freeBytes?: number,
  ): Promise<readonly HostDifference[]>;
}

/** Takes over VMs that another program has started. */
export interface Adoption {
  /** True if `config` names a VM that another program has started. */
  adopts(config: string): boolean;
  /**
   * Takes over the VM. The VM itself is not changed, and runs on. With a `Manager`, this is called only once, the VM
   * may be off, and the caller calls `disown` after a failure.
   */
  adopt(spec: DomainSpec): Promise<void>;
  /** Undoes `adopt`: the VM runs on as if it had not been adopted. */
  disown(id: string): Promise<void>;
}

/**
 * Takes over another program's running guest (the original) by migrating it to a new VM on the same host and disks (the
 * copy). The caller stores the VM's record between `copy` and `finish`, and removes it before `undo`.
 */
export interface LiveImport {
  /** Lists the running guests, except test boots. The `uuid` of a registered VM's guest is the VM's id. */
  listVms(): Promise<readonly { name: string; uuid: string }[]>;
  /** Copies the memory of the guest of that name. Neither runs afterwards. Call `undo` if this rejects. */
  copy(spec: DomainSpec, guest: string): Promise<void>;
  /** False if the original may have run since `copy`, or if the copy was lost before it could run. */
  canFinish(id: string): Promise<boolean>;
  /** Lets the copy run on our exports, and ends the original. Idempotent. */
  finish(id: string): Promise<void>;
  /** Lets the original run on, and ends the copy. Idempotent. */
  undo(id: string): Promise<void>;
  /** Returns the ids of the VMs that still need `finish` or `undo`, also from an earlier process. */
  unfinished(): readonly string[];
}

/** Called when a guest has started or ended, or only been resumed. Without a `uuid`, any guest may have changed. */
export type GuestListener = (uuid?: string, only?: "resumed") => void;

/**
 * Another program, such as libvirt, that manages the VMs all the time, while Sojourn only moves them. Such a VM can be
 * released while it runs.
 */
export interface Manager {
  /** Prevents the manager from starting a VM that leaves by offline migration. */
  readonly resting: RestingDomains;
  readonly overlays: ManagedOverlays;
  readonly machines: ManagedMachines;
  /**
   * Returns the settings of a VM that is being registered. Calls `note` if the VM can be saved but cannot migrate. Throws
   * HYPERVISOR_IMMOVABLE if one of its disks cannot be saved.
   */
  firstSettings(spec: DomainSpec, note: (text: string) => void): Promise<string>;
  /** Lists the manager's VMs, except test boots, and VMs that arrive or have left. */
  listVms(): Promise<readonly { name: string; uuid: string }[]>;
  /** Tells a user how to change the VM's hardware. */
  howToChange(domain: Pick<DomainSpec, "name" | "config">): string;
  /** Returns the UUID by which the manager knows the VM. */
  uuidOf(config: string): string;
  /** Returns the process of the VM's guest; undefined if it has none that can be seen. */
  processOf(config: string): { pid: number; startTime: string } | undefined;
  /** Returns the times that the VM's files had just before its last start. */
  timesBeforeStart(config: string): Promise<TimesBeforeStart>;
  /** Calls `changed` until the signal is aborted. */
  watchGuests(changed: GuestListener, signal: AbortSignal): void;
  /** Changes the VM generation ID in the manager's stored definition, which `start` would otherwise use unchanged. */
  renewGenerationId(config: string): Promise<void>;
  /** Returns the memory that these settings give a VM. The manager can change it. */
  memoryBytesOf(config: string): number | undefined;
  /** Returns how much of that memory is in huge pages, which the kernel does not count as free memory. */
  hugePageBytesOf(config: string): number;
  /**
   * Asks the manager for the guest's real state. In contrast, `Hypervisor.status` relies on the VM's folder, and may
   * report `incoming` or `shutoff` for a running guest.
   */
  guestStatus(id: string, uuid: string): Promise<DomainStatus>;
  /** True if the running guest's process is connected to one of the exports in `spec`. */
  usesExports(spec: DomainSpec): Promise<boolean>;
  /** Throws HYPERVISOR_IMMOVABLE if the VM's disks, settings or snapshots no longer match the migration's `config`. */
  refuseLateChanges(config: string): Promise<void>;
  /** After `destroy` of a VM that has left: returns the file with settings that were edited after the handover, once. */
  takeLateEdit(config: string): string | undefined;
  /**
   * Returns where the file of an arriving disk is created, because the manager's guests cannot open the data folder.
   */
  arrivingFile(domain: string, vbd: string): string;
  /** Takes the place of `resume` for a received guest that stays paused. The manager may resume it then. Idempotent. */
  arrivesPaused(id: string): Promise<void>;
  /** Called when all blocks of a received VM are on disk. Until then, the manager must not start the VM. */
  hasAllBlocks(domain: Pick<DomainSpec, "id" | "config">): Promise<void>;
  /**
   * True if the manager's VM with this UUID uses none of a copy's files, as after a user has defined it by hand. False
   * if the manager does not answer.
   */
  isReplaced(config: string, files: readonly { path: string }[]): Promise<boolean>;
  /**
   * Removes the remains of a purged VM, which is off, but none of its disks. `hasTwin`: another local VM has the same
   * UUID, so everything stored under that UUID is kept. `isReplaced`: the firmware state is kept.
   */
  forget(id: string, options: { hasTwin: boolean; isReplaced: boolean }): Promise<void>;
  /** Tells the manager that these files were deleted. Never rejects. */
  filesChanged(files: readonly { path: string }[]): Promise<void>;
}

/** The times of a guest's files, by inode. */
export type TimesBeforeStart = ReadonlyMap<string, { ctimeNs: bigint; mtimeNs: bigint | undefined }>;

/** A test guest that writes to all its disks and checks its own data. */
export interface SelfCheck {
  /** Returns a changed `config` with which the guest only reads the disks named in `vbds`. */
  sparing(config: string, vbds: readonly string[]): string;
  /** The guest reads back everything that it ever wrote. It must be running; its workload pauses meanwhile. */
  verify(id: string): Promise<VerifyResult>;
}

/** Checks and changes the settings of VMs. Nothing here touches a guest. */
export interface DomainSettings {
  /** Throws HYPERVISOR_BAD_SPEC if this host will not run the VM. Called before anything is created or moved. */
  check(domain: Pick<DomainSpec, "memoryBytes" | "config">): void;
  /**
   * Returns the settings with which a new VM is stored. They may differ from the defaults, which cannot change because
   * existing VMs rely on them.
   */
  newSettings(config: string): string;
  /**
   * Returns the settings that a VM has after `change`. `spec` is the VM as it will be, but with its present settings.
   * Throws HYPERVISOR_BAD_SPEC if no host could start it.
   */
  changeSettings(spec: DomainSpec, change: SettingsChange): ChangedSettings;
  /** True if a VM with these settings may have qcow2 images as disks. Its setting `qcow2` then names them. */
  takesQcow2(config: string): boolean;
}

/** Boots, stops and observes guests. */
export interface GuestControl {
  /** True while this hypervisor reports each guest's end at once, so that the daemon need not poll for it. */
  readonly tellsEnds: boolean;
  /** Boots a VM and lets it run. */
  start(spec: DomainSpec): Promise<void>;
  status(id: string): Promise<DomainStatus>;
  suspend(id: string): Promise<void>;
  resume(id: string): Promise<void>;
  /** Shuts the VM down: the guest finishes its I/O and flushes. */
  shutdown(id: string): Promise<void>;
  /** Ends the VM at once. Idempotent. */
  destroy(id: string): Promise<void>;
  /** The hypervisor's figures for `show`, such as counters of the workload and errors that the guest found. */
  inspect(id: string): Promise<Record<string, unknown>>;
}

/** Sends and receives the memory of a running guest. */
export interface LiveMigration {
  /** True if `migrateOut` accepts a VM that its operator has paused. */
  readonly movesPaused: boolean;
  /** True if `migrateIn` starts a process that needs neither the disks nor the guest's memory until the stream begins. */
  readonly receivesEarly?: boolean;
  /**
   * For a VM that is `suspended`: true if its operator has paused it, and false if a migration has stopped it. May be
   * false if both have.
   */
  isPaused(id: string): Promise<boolean>;
  migrateOut(id: string, options?: StreamOptions): Promise<OutgoingMemory>;
  migrateIn(spec: DomainSpec): Promise<IncomingMemory>;
  /**
   * Prepares `resume` for an incoming VM that may not run yet. For example, connects its disks, which accept no writes
   * so far. Steps that need the VM's memory must wait for `loaded`.
   */
  makeReady(id: string, loaded: Promise<unknown>): Promise<void>;
}

/**
 * No member is optional. An adapter that lacks a capability says `undefined`, so the compiler makes its author decide on
 * each one.
 */
export interface Hypervisor extends DomainSettings, GuestControl, LiveMigration {
  readonly kind: string;
  /** Undefined if every host can run every VM that passes `check`. */
  readonly compatibility: Compatibility | undefined;
  /** Undefined if only Sojourn starts the VMs. */
  readonly adoption: Adoption | undefined;
  /** Undefined if running guests are adopted as they are, or not at all. */
  readonly liveImport: LiveImport | undefined;
  /** Undefined if Sojourn manages the VMs. */
  readonly manager: Manager | undefined;
  /** Creates block devices for arriving raw disks. Undefined if none is configured: the disks then become files. */
  readonly volumes: VolumeStore | undefined;
  /** Undefined if no CDs or kernels travel with the VMs. */
  readonly files: ReadOnlyFiles | undefined;
  /** Undefined if guests cannot be slowed. */
  readonly cpuCap: CpuCap | undefined;
  /** Measures a running guest's memory use for about a second. Never rejects. Undefined if that needs a migration. */
  readonly measureMemory: ((id: string) => Promise<MemoryUse>) | undefined;
  /** The test guest's check of its own data. Undefined for real machines. */
  readonly selfCheck: SelfCheck | undefined;
  /**
   * Returns what a user needs to run the VM without Sojourn, on the files and devices that `spec` names. Undefined if
   * no other program can run the VM, or if a `Manager` runs it anyway.
   */
  readonly release: ((spec: DomainSpec) => Release) | undefined;
  /**
   * Returns how much memory a new VM can have, if that is known. Undefined if VMs are processes, which share the
   * kernel's free memory.
   */
  readonly freeMemoryBytes: (() => Promise<number | undefined>) | undefined;
  /**
   * Tells a running guest the new size of its disks on our exports. Resolves when the guest sees it. Rejects, without
   * any change, if this guest must be restarted to see it. Undefined if the VM's `Attachment` tells the guest.
   */
  readonly resizeVbds: ((id: string, vbds: readonly VbdAttachment[]) => Promise<void>) | undefined;
  /** Gives a running VM its new name, which `spec` has. Undefined if the name applies from the next start on. */
  readonly rename: ((spec: DomainSpec) => Promise<void>) | undefined;
}

/** What a test boot needs of a hypervisor (`sojourn try`). */
export type TrialGuest = Pick<Hypervisor, "start" | "status" | "inspect" | "destroy"> & {
  readonly selfCheck?: SelfCheck | undefined;
};
