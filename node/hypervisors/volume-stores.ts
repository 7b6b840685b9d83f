/** Creates and deletes block devices for arriving disks: logical volumes of LVM, or zvols of ZFS. */

import { open, stat } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../protocol/command-text.ts";
import { messageOf } from "../../protocol/errors.ts";
import { DeviceBlockStore } from "../../storage/blocks/device-block-store.ts";
import { sectorBytesOf } from "../../storage/files/device-number.ts";
import { isMissing, unlessMissing } from "../../storage/files/missing.ts";
import { processFailed } from "./errors.ts";
import { lvmReport, rowsOf, run } from "./volume-commands.ts";

/** The settings that name a store. `volumeGroup`: `GROUP`, or `GROUP/POOL` for a thin pool. */
export type VolumeOptions = { volumeGroup?: string | undefined; zfsDataset?: string | undefined };

export type StoreState = {
  /** The size of each volume is a multiple of this. */
  unitBytes: number;
  freeBytes: number;
  /** True if a volume takes space only where it has been written. */
  isThin: boolean;
  /** The names of its volumes, also of those that have no device now. */
  names: readonly string[];
  /** By a volume's name: the space that an interrupted `create` has taken, and that the next one frees. */
  unfinishedBytes?: ReadonlyMap<string, number>;
  /** Why the hypervisor's guests cannot use the store's volumes. New disks get files then. */
  obstacle?: string;
};

/** Each method throws HYPERVISOR_PROCESS_FAILED. */
export interface VolumeStore {
  /** The store's name in messages, such as "the volume group vg0". */
  readonly title: string;
  pathOf(name: string): string;
  state(): Promise<StoreState>;
  /** Returns the space that a new volume of this size takes when it is full. */
  spaceFor(sizeBytes: number): Promise<number>;
  /** Throws if the volume exists but has no device, so that its data cannot be examined. Names the remedy. */
  refuseInactive(name: string): Promise<void>;
  /** Creates a volume that reads as zeroes. After a crash, the volume is either fully zeroed or absent. */
  create(name: string, sizeBytes: number): Promise<void>;
  /** Idempotent. Fails if the volume is in use, or if snapshots would be deleted with it. */
  remove(name: string): Promise<void>;
}

/** udev makes the link to a new zvol a moment after `zfs create` has ended. */
const LINK_MS = 30_000;
const LINK_POLL_MS = 50;
/** A new zvol's device counts as final when it has stayed the same for this long. */
const STEADY_MS = 1000;
/** udev reads a device after each writer has closed it, and ZFS destroys no zvol that is open. */
const BUSY_TRIES = 20;
const BUSY_WAIT_MS = 250;
/** A multiple of the block sizes that zvols have by default. */
const ZVOL_UNIT_BYTES = 128 << 10;
/** Bytes zeroed per system call. Limited so that no call blocks one of Node's threads for long. */
const ZEROED_AT_ONCE_BYTES = 256 << 20;

/** Begins the name of a logical volume until it is zeroed. */
const UNFINISHED = "new-";

/** Xen's guests send requests of this size, whatever their device's sectors are. */
export const XEN_SECTOR_BYTES = 512;

type StoreOptions = {
  /** `/dev` except in tests. */
  devices?: string;
  /** The largest sectors that the hypervisor's guests can use. A zvol's always have 512 bytes. */
  sectorBytesMax?: number | undefined;
};

/** Returns undefined if the settings name no store. */
export function volumeStoreOf(
  { volumeGroup, zfsDataset }: VolumeOptions,
  { devices = "/dev", sectorBytesMax }: StoreOptions = {},
): VolumeStore | undefined {
  if (volumeGroup !== undefined) return new VolumeGroup(volumeGroup, devices, sectorBytesMax);
  return zfsDataset === undefined ? undefined : new ZfsDataset(zfsDataset, devices);
}

class VolumeGroup implements VolumeStore {
  readonly title: string;
  readonly #group: string;
  readonly #thinPool: string | undefined;
  readonly #devices: string;
  readonly #sectorBytesMax: number | undefined;

  constructor(setting: string, devices: string, sectorBytesMax: number | undefined) {
    this.#sectorBytesMax = sectorBytesMax;
    const [group = "", thinPool] = setting.split("/");
    this.title = `the ${thinPool === undefined ? "volume group" : "thin pool"} ${setting}`;
    this.#group = group;
    this.#thinPool = thinPool;
    this.#devices = devices;
  }

  pathOf(name: string): string {
    return join(this.#devices, this.#group, name);
  }

  async state(): Promise<StoreState> {
    const [[unit, free] = []] = await this.#report("vgs", "vg_extent_size,vg_free");
    const volumes = await this.#report("lvs", "lv_name,lv_attr,lv_size,data_percent");
    const obstacle = await this.#obstacle();
    const state = {
      unitBytes: Number(unit),
      names: volumes.map(([name = ""]) => name),
      ...(obstacle && { obstacle }),
    };
    if (this.#thinPool === undefined) {
      const unfinishedBytes = new Map<string, number>();
      for (const [name = "", , size = 0] of volumes)
        if (name.startsWith(UNFINISHED)) unfinishedBytes.set(name.slice(UNFINISHED.length), Number(size));
      return { ...state, freeBytes: Number(free), isThin: false, unfinishedBytes };
    }
    const [, attributes = "", size, usedPercent] = volumes.find(([name]) => name === this.#thinPool) ?? [];
    if (!attributes.startsWith("t")) throw processFailed(`${this.#group} has no thin pool ${this.#thinPool}`);
    // The eighth attribute is `z` if the pool zeroes new chunks. Otherwise a guest could read other VMs' old data.
    if (attributes[7] !== "z")
      throw processFailed(
        `${this.title} does not zero new blocks; ${toType`lvchange --zero y ${`${this.#group}/${this.#thinPool}`}`} turns that on`,
      );
    // LVM cannot tell how full an inactive pool is.
    if (!usedPercent)
      throw processFailed(
        `${this.title} is not active, so its free space is unknown; ${toType`lvchange --activate y ${`${this.#group}/${this.#thinPool}`}`} activates it`,
      );
    return { ...state, freeBytes: Math.floor(Number(size) * (1 - Number(usedPercent) / 100)), isThin: true };
  }

  async spaceFor(sizeBytes: number): Promise<number> {
    return sizeBytes;
  }

  async refuseInactive(name: string): Promise<void> {
    if ((await isAbsent(this.pathOf(name))) && (await this.#names()).includes(name))
      throw processFailed(
        `${this.pathOf(name)} is not active; ${toType`lvchange --activate y ${`${this.#group}/${name}`}`} activates it`,
      );
  }

  async create(name: string, sizeBytes: number): Promise<void> {
    if ((await this.#names()).includes(name)) throw processFailed(`${this.#group}/${name} exists already`);
    const size = `${sizeBytes}b`;
    if (this.#thinPool !== undefined) {
      await run(
        "lvcreate",
        "--yes",
        "--name",
        name,
        "--virtualsize",
        size,
        "--thinpool",
        this.#thinPool,
        this.#group,
      );
      return;
    }
    // A new volume contains old data, and the source does not send zero blocks to overwrite it. So zero the volume
    // before giving it its final name.
    await this.remove(name);
    await run("lvcreate", "--yes", "--name", unfinished(name), "--size", size, this.#group);
    await zero(this.pathOf(unfinished(name)));
    await run("lvrename", this.#group, unfinished(name), name);
  }

  async remove(name: string): Promise<void> {
    const volumes = await this.#report("lvs", "lv_name,origin,pool_lv");
    for (const [each, , ownPool] of volumes) {
      if (each !== name && each !== unfinished(name)) continue;
      // `lvremove` also deletes a volume's snapshots, except for thin ones in the volume's own pool.
      const snapshots = volumes
        .filter(([, origin, pool]) => origin === each && (!pool || pool !== ownPool))
        .map(([snapshot = ""]) => snapshot);
      const volume = `${this.#group}/${each}`;
      if (snapshots.length > 0)
        throw processFailed(
          `${hasSnapshots(volume, snapshots)}; ${toType`lvremove ${`${this.#group}/${snapshots[0]}`}`} deletes ${snapshots.length > 1 ? "the first" : "it"}`,
        );
      await run("lvremove", "--yes", volume);
    }
  }

  async #obstacle(): Promise<string | undefined> {
    if (this.#sectorBytesMax === undefined) return undefined;
    for (const [device = ""] of await this.#report("vgs", "pv_name")) {
      // LVM lists a missing device as `[unknown]`.
      const sectorBytes = isMissing(device) ? 0 : sectorBytesOf(device);
      if (sectorBytes > this.#sectorBytesMax)
        return `${device} has sectors of ${sectorBytes} bytes, but the guests need ${this.#sectorBytesMax}`;
    }
    return undefined;
  }

  async #names(): Promise<string[]> {
    return (await this.#report("lvs", "lv_name")).flat();
  }

  #report(command: "vgs" | "lvs", fields: string): Promise<string[][]> {
    return lvmReport(command, fields, this.#group);
  }
}

class ZfsDataset implements VolumeStore {
  readonly title: string;
  readonly #dataset: string;
  readonly #devices: string;

  constructor(dataset: string, devices: string) {
    this.title = `the ZFS dataset ${dataset}`;
    this.#dataset = dataset;
    this.#devices = devices;
  }

  pathOf(name: string): string {
    return join(this.#devices, "zvol", this.#dataset, name);
  }

  async state(): Promise<StoreState> {
    const options = ["-H", "-p", "-o", "name,available", "-d", "1", "-t", "filesystem,volume"];
    const rows = rowsOf(await run("zfs", "list", ...options, this.#dataset));
    const [, available] = rows.find(([name]) => name === this.#dataset) ?? [];
    const names = rows
      .map(([name = ""]) => name.slice(this.#dataset.length + 1))
      .filter((name) => name !== "");
    return { unitBytes: ZVOL_UNIT_BYTES, freeBytes: Number(available), isThin: false, names };
  }

  /** A zvol reserves more than its size: for its metadata, for `copies`, and for the padding of RAIDZ. */
  async spaceFor(sizeBytes: number): Promise<number> {
    const dryRun = ["create", "-V", `${sizeBytes}`, "-n", "-P", `${this.#dataset}/sojourn-new`];
    // ZFS before 2.0 has no dry run. The real `create` reports all other errors.
    const rows = rowsOf(await run("zfs", ...dryRun).catch(() => ""));
    const [, , reserved = sizeBytes] = rows.find(([, property]) => property === "refreservation") ?? [];
    return Number(reserved);
  }

  async refuseInactive(name: string): Promise<void> {
    if ((await isAbsent(this.pathOf(name))) && (await this.state()).names.includes(name))
      throw processFailed(
        `${this.pathOf(name)} is missing, although its zvol exists; ${toType`udevadm trigger --subsystem-match=block`} makes the link, unless the zvol is locked or has volmode=none`,
      );
  }

  async create(name: string, sizeBytes: number): Promise<void> {
    // With `volmode=dev`, this host does not look into the guest's partitions. Inherit it if possible: to apply a
    // zvol's own mode, ZFS removes its first device in the background, and makes another.
    const isInherited =
      (await run("zfs", "get", "-H", "-o", "value", "volmode", this.#dataset)).trim() === "dev";
    const mode = isInherited ? [] : ["-o", "volmode=dev"];
    await run("zfs", "create", "-V", `${sizeBytes}`, ...mode, `${this.#dataset}/${name}`);
    await steadyDevice(this.pathOf(name), isInherited ? 0 : STEADY_MS);
  }

  async remove(name: string): Promise<void> {
    if (!(await this.state()).names.includes(name)) return;
    const zvol = `${this.#dataset}/${name}`;
    const snapshots = rowsOf(
      await run("zfs", "list", "-H", "-o", "name", "-t", "snapshot", "-d", "1", zvol),
    ).flat();
    if (snapshots.length > 0)
      throw processFailed(
        `${hasSnapshots(zvol, snapshots)}; ${toType`zfs destroy ${`${zvol}@%`}`} deletes them`,
      );
    for (let tries = 1; ; tries++) {
      try {
        return void (await run("zfs", "destroy", zvol));
      } catch (error) {
        if (tries === BUSY_TRIES || !/dataset is busy/.test(messageOf(error))) throw error;
      }
      await pause(BUSY_WAIT_MS);
    }
  }
}

async function isAbsent(path: string): Promise<boolean> {
  return (await stat(path).catch(unlessMissing)) === undefined;
}

function hasSnapshots(volume: string, snapshots: readonly string[]): string {
  const named =
    snapshots.length > 3
      ? `${snapshots.length} snapshots, such as ${snapshots[0]}`
      : `the snapshots ${snapshots.join(", ")}`;
  return `${volume} has ${named}, which Sojourn did not take`;
}

/** Waits until udev's link leads to a device that opens, and has done so for `steadyMs`. */
async function steadyDevice(path: string, steadyMs: number): Promise<void> {
  let seen: { node: number | undefined; atMs: number } | undefined;
  for (let waitedMs = 0; waitedMs < LINK_MS; waitedMs += LINK_POLL_MS) {
    const node = await nodeAt(path);
    if (seen === undefined || node !== seen.node) seen = { node, atMs: waitedMs };
    if (node !== undefined && waitedMs - seen.atMs >= steadyMs) return;
    await pause(LINK_POLL_MS);
  }
  throw processFailed(`udev has not made ${path} for the new zvol`);
}

/** Returns the inode of the device's node, which a device that is made anew does not keep. */
async function nodeAt(path: string): Promise<number | undefined> {
  // The link or its device may not exist yet. The caller tries again.
  const device = await open(path, "r").catch(() => undefined);
  return device
    ?.stat()
    .then(({ ino }) => ino)
    .finally(() => device.close());
}

function unfinished(name: string): string {
  return `${UNFINISHED}${name}`;
}

async function zero(path: string): Promise<void> {
  const store = DeviceBlockStore.open(path);
  try {
    for (let offset = 0; offset < store.sizeBytes; offset += ZEROED_AT_ONCE_BYTES) {
      const length = Math.min(ZEROED_AT_ONCE_BYTES, store.sizeBytes - offset);
      await store.writeZeroes(offset, length, { mayUnmap: true });
    }
    await store.flush();
  } finally {
    await store.close();
  }
}
