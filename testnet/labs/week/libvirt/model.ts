/** The expected state of a libvirt VM after each step. */

import { randomUUID } from "node:crypto";
import { Choices } from "../choices.ts";
import type { Contents } from "../contents.ts";
import { History, type State } from "../history.ts";
import { ListedStates } from "../listed-states.ts";
import { HOSTS } from "../model.ts";
import { Placement } from "../placement.ts";

/** The VM's name, in libvirt and in Sojourn. */
export const NAME = "web";
export const ROOT_DISK = "vda";

export type Format = "raw" | "qcow2";

/** A disk as libvirt's XML has it. `device` is QEMU's name of the guest's device. */
export type Disk = { name: string; path: string; format: Format; device: string; hasBacking: boolean };

/** A job of libvirt that lasts for several steps. `state` is what the backup has to contain. */
export type Job = { type: "copy"; disk: string } | { type: "backup"; state: State };

export class Model {
  readonly history: History = new History();
  readonly listed: ListedStates = new ListedStates(this.history);
  /** The VM's UUID in libvirt. */
  uuid: string = randomUUID();
  /** The VM's id in Sojourn; undefined until it is installed. */
  id: string | undefined;
  owner: string = HOSTS[0]!;
  isRunning = false;
  /** The guest counts as running then. */
  isPaused = false;
  /** The hosts that may be in maintenance. */
  readonly drained: Set<string> = new Set();
  readonly placement = new Placement();
  /** The host that has no power. */
  down: string | undefined;
  /** As libvirt has listed them after the last step. Only `history` says what they must contain. */
  disks: readonly Disk[] = [];
  /** When that list last changed. */
  disksSinceMs = 0;
  /** The hosts that get recovery points. */
  replicas: Set<string> = new Set();
  readonly choices = new Choices();
  /** The time of each host's recovery point that was last compared with the history. */
  readonly checkedPoints: Map<string, string> = new Map();
  readonly backups: Map<string, State> = new Map();
  /** The folder that the last restore has named for its undo. */
  replaced: { host: string; folder: string; state: State } | undefined;
  /** By the path of each external snapshot's overlay: the file below it, and what that must keep. */
  readonly overlays: Map<string, { base: Disk; stamps: Uint32Array }> = new Map();
  job: Job | undefined;
  /** The first disk at libvirt's checkpoint; undefined if no incremental backup can start from there. */
  checkpoint: { name: string; stamps: Uint32Array } | undefined;
  /** The number in the last edit of the VM's definition; undefined if a restore or an adoption may have undone it. */
  edit: number | undefined;
  #lastNumber = 0;

  get contents(): Contents {
    return this.history.present.contents;
  }

  get up(): string[] {
    return HOSTS.filter((host) => host !== this.down);
  }

  get others(): string[] {
    return this.up.filter((host) => host !== this.owner);
  }

  /** Whether the guest can use its disks. */
  get isActive(): boolean {
    return this.isRunning && !this.isPaused;
  }

  get hasOwner(): boolean {
    return this.id !== undefined && this.down !== this.owner;
  }

  /** The hosts that have to get recovery points now. */
  get receivers(): string[] {
    return this.hasOwner ? this.others.filter((host) => this.replicas.has(host)) : [];
  }

  disk(name: string | undefined): Disk | undefined {
    return this.disks.find((disk) => disk.name === name);
  }

  /** Returns a number that no stamp and no file of this week has. */
  nextNumber(): number {
    return ++this.#lastNumber;
  }

  /** Notes that a disk has got these blocks, or is gone, at some time between `sinceMs` and now. */
  changed(disk: string, stamps: Uint32Array | undefined, sinceMs: number): void {
    const contents = new Map(this.contents);
    if (stamps === undefined) contents.delete(disk);
    else contents.set(disk, stamps);
    this.history.wrote(contents, sinceMs);
  }

  /** Notes that the VM's QEMU has ended. */
  ended(): void {
    this.isRunning = false;
    this.job = undefined;
  }

  movedTo(host: string): void {
    const nextOf = this.choices.moved(this.replicas, { from: this.owner, to: host });
    this.replicas = new Set([...this.replicas].map(nextOf));
    this.owner = host;
    this.listed.arrivedAt(host);
    this.checkpoint = undefined;
  }
}
