/** What the operator may believe after each step. The actions keep it up to date; the checks compare the hosts with it. */

import { Bystanders } from "./bystanders.ts";
import { Choices } from "./choices.ts";
import { History, type State } from "./history.ts";
import { type Kept, NOTHING_KEPT } from "./kept-states.ts";
import type { Chain } from "./layers.ts";
import { ListedStates } from "./listed-states.ts";
import { Placement } from "./placement.ts";

export const HOSTS: readonly string[] = ["alpha", "beta", "gamma"];
/** The VM has one of these names at a time. */
export const NAMES: readonly string[] = ["web", "shop"];
/** The names of the other VMs begin with this. They are always off. */
export const NEIGHBOUR = "wiki";
/** The VM's first disk, which is a qcow2 overlay in a VM on layers. */
export const ROOT_DISK = "root";

/** `isThrottled`: its bandwidth is so low that no recovery point need arrive. */
export type Schedule = { everySeconds: number; isThrottled: boolean };

/** Whether the next recovery point or backup comes soon enough to wait for it. */
export function isFast({ everySeconds }: Pick<Schedule, "everySeconds">): boolean {
  return everySeconds <= 10;
}

export type Vm = {
  /** A restore after the loss of its host may give the VM a new one. */
  id: string;
  name: string;
  /** The host that has the VM. */
  owner: string;
  state: "running" | "shutoff" | "crashed";
  /** The operator has paused the guest. Its state is `running` then. */
  isPaused: boolean;
  memoryBytes: number;
  /** The size of each disk in bytes. */
  disks: Map<string, number>;
  /** By the host with the replica. */
  schedules: Map<string, Schedule>;
  hasFailover: boolean;
  /** `drain` has shut it down, so `undrain` has to start it. */
  isDrained: boolean;
  /** Rises whenever the VM changes hosts. */
  stay: number;
};

/** A backup folder or an export file, and the instant that it names. A folder has `kept` from its first `--keep` on. */
export type Saved = { state: State; at: string; kept?: Kept };

export type BackupSchedule = {
  /** Undefined while the VM has no schedule. */
  terms: { everySeconds: number; keep: string } | undefined;
  /** The states in its folder. They stay when it ends. */
  kept: Kept;
  endedAtMs: number;
};

/** Writes that the VM has lost, and that a host has to keep until the operator gives them up. */
export type Rescued = {
  host: string;
  state: State;
  why: string;
  /** The points that the host had when the writes were last read from one of them. */
  foundAmong?: string;
};

/** A block of the first disk, and what was true of it after the last step. */
export type SpoiltBlock = {
  block: number;
  /** Of the sound block. */
  stamp: number;
  /** The host whose copy was struck; undefined if the live disk was. A copy has checksums that show the damage. */
  struckCopy: string | undefined;
  /** Whether each host's disk and each backup folder has the sound block. Those with another stamp are left out. */
  isSoundIn: Map<string, boolean>;
  owner: string;
  /** `status` on the VM's host has reported damage. */
  isKnown: boolean;
  /** Some file has the sound bytes, if only among the blocks that are kept aside. */
  hasSoundCopy: boolean;
};

export class Model {
  readonly history: History;
  readonly listed: ListedStates;
  /** The older, set-aside and last states that were read and found right, each with its host and kind. */
  readonly readStates: Set<string> = new Set();
  readonly choices = new Choices();
  readonly placement = new Placement();
  /** Each host to which the VM has moved, in this order. */
  readonly arrivals: string[] = [];
  /** The files below the VM's first disk; undefined if the VM has no layers. */
  bases: Chain["bases"] | undefined;
  vm: Vm;
  /** Sojourn no longer manages the VM, so the week is over. */
  isReleased = false;
  /** The owner's data folder is older than the VM's arrival there. No host may run the VM until one adopts it. */
  isInDoubt = false;
  /** The hosts that may be in maintenance. */
  readonly drained: Set<string> = new Set();
  /** The hosts that have no power. */
  readonly down: Set<string> = new Set();
  /** Those of them whose disk is gone, so that they never come back. */
  readonly lost: Set<string> = new Set();
  /** The lost hosts that the operator has revoked. */
  readonly revoked: Set<string> = new Set();
  /** The ids of lost hosts whose names new machines have taken. */
  readonly formerIds: Set<string> = new Set();
  /** The hosts whose disk is nearly full, and `usb` for the backup disk. */
  readonly full: Set<string> = new Set();
  /** The hosts whose replica another program has written to. */
  readonly tampered: Set<string> = new Set();
  /** The state of each former owner's disks, and of each imported copy. A host's first recovery point ends its entry. */
  readonly leftOn: Map<string, State> = new Map();
  readonly backups: Map<string, Saved> = new Map();
  readonly backupSchedule: BackupSchedule = { terms: undefined, kept: NOTHING_KEPT, endedAtMs: Infinity };
  readonly exports: Map<string, Saved> = new Map();
  /** What was true when a host's data folder was saved. */
  readonly savedFolders: Map<string, { vm: Vm; state: State; left: State | undefined }> = new Map();
  /** A restored host may have forgotten its votes, which the manual lists as a limit of automatic failover. */
  wasFolderRestored = false;
  /** Each size that `resize` has given a disk. */
  readonly grownSizes = new Set<number>();
  /** Some schedule has had a bandwidth limit. `show` does not say which one has it after an adoption. */
  wasThrottled = false;
  /** The present command may read a damaged file, and refuse for that reason. */
  mayMeetDamage = false;
  /** The present step has damaged a file, and has not had it mended yet. */
  isRotting = false;
  /** The hosts whose replica was ever in `tampered`. Their last check may still say so. */
  readonly onceTampered: Set<string> = new Set();
  /** By host: when the lab has last written to its replica, or cut that short. Only older points may count as changed. */
  readonly changedAtMs: Map<string, number> = new Map();
  rescued: Rescued[] = [];
  readonly bystanders = new Bystanders();
  /** The host of each other VM, by the VM's name. */
  readonly neighbours: Map<string, string> = new Map();
  /** The hosts that have taken other VMs with them. Reports may still name those. */
  readonly lostWithVms: Set<string> = new Set();
  /** The operator's own file or device on which the VM was installed, until he uses it for something else. */
  ownDisk: { host: string; path: string } | undefined;
  /** Damage that stays for later steps. A week has at most one such block. */
  spoilt: SpoiltBlock | undefined;
  hasScheduledChecks = false;

  constructor(vm: Vm, chain?: Chain) {
    this.vm = vm;
    this.history = new History(chain && new Map([[ROOT_DISK, chain.stamps]]));
    this.listed = new ListedStates(this.history);
    this.bases = chain?.bases;
  }

  get up(): string[] {
    return HOSTS.filter((host) => !this.down.has(host));
  }

  /** The hosts that have no power, and can come back. */
  get away(): string[] {
    return [...this.down].filter((host) => !this.lost.has(host));
  }

  /** Whether the VM has failover, and too few voters are up. It cannot run then until the operator decides. */
  get lacksQuorum(): boolean {
    return this.vm.hasFailover && this.up.length < 2;
  }

  /** Whether all hosts are up, and the VM's failover has no voter that a new machine has replaced. */
  get isWhole(): boolean {
    return this.down.size === 0 && !this.isInDoubt && !(this.vm.hasFailover && this.formerIds.size > 0);
  }

  /** The hosts that are up, and probably have a copy that they can adopt. */
  get keepers(): string[] {
    return this.up.filter(
      (host) => this.vm.schedules.get(host)?.isThrottled === false || this.leftOn.has(host),
    );
  }

  /** The hosts that are up and do not have the VM. */
  get others(): string[] {
    return this.up.filter((host) => host !== this.vm.owner);
  }

  /** The hosts that Sojourn can surely choose for the VM. */
  get destinations(): string[] {
    return this.others.filter(
      (host) => this.isWell(host) && !this.drained.has(host) && this.placement.allows(host),
    );
  }

  /** Whether a host that is up has the VM. */
  get hasOwner(): boolean {
    return !this.isInDoubt && !this.down.has(this.vm.owner);
  }

  get isRunning(): boolean {
    return this.hasOwner && this.vm.state === "running";
  }

  /** Whether a scheduled backup may come at any moment. */
  get hasFrequentBackups(): boolean {
    const { terms } = this.backupSchedule;
    return terms !== undefined && isFast(terms);
  }

  /** Whether the host is up and has space. */
  isWell(host: string): boolean {
    return !this.down.has(host) && !this.full.has(host);
  }

  /** Whether this host has the VM, and nothing excuses it from carrying out a command. */
  isWellOwner(host: string): boolean {
    return this.hasOwner && host === this.vm.owner && this.isWell(host);
  }

  /**
   * Whether this message rightly refuses to write to a copy that is larger than the VM's disk, because a restored data
   * folder or a takeover has undone a resize. The `resize` that it names is typed as a remedy.
   */
  meetsLargerCopy(message: string): boolean {
    const bytes = /`sojourn resize [^`]+ (\d+)` enlarges/.exec(message)?.[1];
    return bytes !== undefined && (this.wasFolderRestored || this.grownSizes.has(Number(bytes)));
  }

  /**
   * Whether this message rightly refuses to overwrite an old copy, because a host that is not there has the proof of
   * where the VM went since. The `destroy` that it names is typed as a remedy.
   */
  meetsUnprovedCopy(message: string): boolean {
    return this.down.size + this.formerIds.size > 0 && /no proof of where.*`sojourn destroy /.test(message);
  }

  /** Notes that the host's disk is gone. */
  erased(host: string): void {
    this.down.add(host);
    this.lost.add(host);
    this.full.delete(host);
    this.deletedCopy(host);
    this.bystanders.forget(host);
    this.placement.labelled.delete(host);
    for (const [name, place] of this.neighbours) {
      if (place !== host) continue;
      this.neighbours.delete(name);
      this.lostWithVms.add(host);
    }
    if (host === this.ownDisk?.host) this.ownDisk = undefined;
    // A saved data folder would bring back the cluster's members from before.
    this.savedFolders.clear();
    for (const folder of this.backups.keys()) if (folder.startsWith(`${host}/`)) this.backups.delete(folder);
    if (host === HOSTS[0]) this.bases &&= new Map();
  }

  wasRevoked(host: string): void {
    this.revoked.add(host);
    this.choices.revoked(host);
  }

  /** Notes that a new machine has the name of a lost host. */
  installed(host: string): void {
    this.choices.revoked(host);
    for (const hosts of [this.down, this.lost, this.revoked, this.vm.schedules]) hosts.delete(host);
    this.deletedCopy(host);
    this.listed.replaced(host);
  }

  /** Notes that the host has nothing of the VM any more. */
  deletedCopy(host: string): void {
    this.tampered.delete(host);
    this.leftOn.delete(host);
    this.listed.giveUp(host);
    this.giveUp(host);
  }

  /**
   * Notes that the VM is on `host` now. Its schedules may move, too. Call it while the
   * history's present state is still that of the former owner.
   */
  movedTo(host: string): void {
    const { vm } = this;
    const nextOf = this.choices.moved(vm.schedules.keys(), { from: vm.owner, to: host });
    vm.schedules = new Map([...vm.schedules].map(([keeper, schedule]) => [nextOf(keeper), schedule]));
    vm.schedules.delete(host);
    this.leftOn.set(vm.owner, this.history.present);
    this.leftOn.delete(host);
    vm.owner = host;
    this.arrivals.push(host);
    this.listed.arrivedAt(host);
    vm.isDrained = false;
    vm.stay++;
    this.tampered.delete(host);
  }

  /** Notes that the operator has given up what this host keeps. */
  giveUp(host: string): void {
    this.rescued = this.rescued.filter((each) => each.host !== host);
  }
}
