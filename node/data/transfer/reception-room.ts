/**
 * Checks that this host has room for the VMs that arrive: disk space for their disks, and memory for their guests. A
 * source says how much its VM needs, but that may be wrong. So the space is reserved for one VM at a time, and what
 * really arrives is measured. Some space always stays free, because this host's own guests and journal need it.
 */

import { existsSync, statfsSync, statSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { type Reserve, reserveBytesOf, reservesOf, SpaceMeter } from "../../../storage/files/free-space.ts";
import { lastExternalStat, statOrLast, untilAnswering } from "../../../storage/files/hanging-disks.ts";
import { occupiedBytes, spaceOfFile } from "../../../storage/files/path-size.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Hypervisor } from "../../hypervisors/hypervisor.ts";
import type { RoomNeed } from "../../ipc/data-side.ts";

/** The free disk space is checked again each time that a migration has brought this much. */
const LOOK_EVERY_BYTES = 32 << 20;

export type ReceptionRoomDeps = {
  hostName: string;
  paths: Pick<HostPaths, "vbds" | "dataDir">;
  limits: { freeBytesMin?: number; checkMemory: boolean };
  /** Called when the disk space does not suffice: deletes files that this host can do without. */
  makeRoom?(): Promise<void>;
  /** The space of those files. */
  dispensableBytes?(): Promise<number>;
};

/**
 * The disk space and memory that an arriving VM needs. `diskBytes` does not include the space of copies that are here
 * already. `folder`: where its new files are created, if not in the data folder. `volumes`: its new logical volumes.
 */
export type Need = {
  diskBytes: number;
  memoryBytes: number;
  folder?: string | undefined;
  volumes?: RoomNeed;
};

type Arrival = Need & {
  /** The files that the migration writes to, and the space that they had before. */
  files: readonly string[];
  bytesBefore: number;
  bytesUnseen: number;
};

/** `reservedBytes`: how much of the free disk space this host and the arriving VMs need. */
type Space = { freeBytes: number; reservedBytes: number };

export class ReceptionRoom {
  readonly #deps: ReceptionRoomDeps;
  readonly #arrivals = new Map<string, Arrival>();

  constructor(deps: ReceptionRoomDeps) {
    this.#deps = deps;
  }

  /** Throws DESTINATION_FULL or DESTINATION_MEMORY if the VM does not fit beside the others that are arriving. */
  async refuse({ diskBytes, memoryBytes, folder }: Need, hypervisor: Hypervisor): Promise<void> {
    if (diskBytes > 0) await this.#refuseSpace(diskBytes, [...this.#arrivals.values()], folder);
    await this.refuseMemory(memoryBytes, hypervisor);
  }

  /** Says what the VM would take and what is spare, so that a plan can add up several VMs. */
  async needsOf(
    { diskBytes, memoryBytes, folder, volumes }: Need,
    hypervisor: Hypervisor,
  ): Promise<RoomNeed[]> {
    const others = this.#others();
    const { vbds, dataDir } = this.#deps.paths;
    const deviceOf = (path = vbds): number => statSync(existsSync(path) ? path : dataDir).dev;
    const pool =
      folder === undefined || deviceOf(folder) === deviceOf() ? "disk space" : "space for libvirt's disks";
    const disk = { pool, bytes: diskBytes, spareBytes: spareOf(this.#space(others, folder)) };
    const freeBytes = memoryBytes === 0 ? undefined : await this.freeMemoryBytes(hypervisor);
    const reservedBytes = sumOf(others.map((other) => other.memoryBytes));
    const memory =
      freeBytes === undefined
        ? []
        : [{ pool: "memory", bytes: memoryBytes, spareBytes: freeBytes - reservedBytes }];
    return [...memory, disk, ...(volumes ? [volumes] : [])].filter(({ bytes }) => bytes > 0);
  }

  /** Reserves the space and memory for the migration, until `leave`. */
  promise(migration: string, need: Need): void {
    this.#arrivals.set(migration, { ...need, files: [], bytesBefore: 0, bytesUnseen: 0 });
  }

  leave(migration: string): void {
    this.#arrivals.delete(migration);
  }

  /**
   * Notes the migration's files and the space that they take now. Call this when the files are open, and nothing has
   * arrived yet.
   */
  begin(migration: string, files: readonly string[]): void {
    const arrival = this.#arrivals.get(migration);
    if (arrival === undefined) return;
    this.#arrivals.set(migration, { ...arrival, files, bytesBefore: spaceOf(files) });
    void renewStats(files);
  }

  /**
   * Call this before `bytes` of blocks are written. A guest may write more than its source announced, and its disks may
   * grow. That is fine as long as other arriving VMs still get the space that was reserved for them. Otherwise throws
   * DESTINATION_FULL.
   */
  async arrived(migration: string, bytes: number): Promise<void> {
    const arrival = this.#arrivals.get(migration);
    if (arrival === undefined) return;
    arrival.bytesUnseen += bytes;
    if (arrival.bytesUnseen < LOOK_EVERY_BYTES) return;
    arrival.bytesUnseen = 0;
    await untilAnswering(arrival.files);
    const grownBytes = spaceOf(arrival.files) - arrival.bytesBefore;
    // Blocks that replace older ones need no space.
    if (grownBytes <= 0) return;
    const leftBytes = arrival.diskBytes - grownBytes;
    if (leftBytes > 0) return this.#refuseSpace(Math.min(leftBytes, LOOK_EVERY_BYTES), [], arrival.folder);
    await this.#refuseSpace(LOOK_EVERY_BYTES, this.#others(migration), arrival.folder);
  }

  /**
   * Call this when the VM's memory begins to arrive. The kernel then counts the memory as used, so it is no longer
   * reserved here. Throws DESTINATION_MEMORY.
   */
  async beginMemory(migration: string, hypervisor: Hypervisor): Promise<void> {
    const arrival = this.#arrivals.get(migration);
    if (arrival === undefined) return;
    const { memoryBytes } = arrival;
    arrival.memoryBytes = 0;
    await this.refuseMemory(memoryBytes, hypervisor);
  }

  /** Returns the memory that is free for guests; undefined if it is not known, or if `checkMemory` is off. */
  async freeMemoryBytes(hypervisor: Hypervisor): Promise<number | undefined> {
    if (!this.#deps.limits.checkMemory) return undefined;
    return hypervisor.freeMemoryBytes?.() ?? availableMemoryBytes();
  }

  async refuseMemory(neededBytes: number, hypervisor: Hypervisor): Promise<void> {
    const { hostName: host } = this.#deps;
    const freeBytes = neededBytes === 0 ? undefined : await this.freeMemoryBytes(hypervisor);
    if (freeBytes === undefined) return;
    const reservedBytes = sumOf([...this.#arrivals.values()].map(({ memoryBytes }) => memoryBytes));
    if (freeBytes - reservedBytes >= neededBytes) return;
    throw new NodeError("DESTINATION_MEMORY", { host, neededBytes, freeBytes, reservedBytes });
  }

  /**
   * Returns how much memory will be free once this migration's VM and the other arriving ones have their memory. The
   * result is too low after the VM's memory has arrived, because that then counts twice. So use it only for optional
   * things.
   */
  spareMemoryBytes(migration: string, memoryBytes: number): number {
    const others = [...this.#arrivals].flatMap(([id, other]) =>
      id === migration ? [] : [other.memoryBytes],
    );
    return process.availableMemory() - memoryBytes - sumOf(others);
  }

  /** Returns the disk space that neither this host nor an arriving VM needs. */
  async spareBytes(): Promise<number> {
    return spareOf(this.#space(this.#others()));
  }

  /** Returns the disk space that would be spare after `makeRoom`. */
  async availableBytes(): Promise<number> {
    return (await this.spareBytes()) + ((await this.#deps.dispensableBytes?.()) ?? 0);
  }

  /** Deletes the files that this host can do without, unless so much is spare already. */
  async makeRoom(bytes: number): Promise<void> {
    if ((await this.spareBytes()) < bytes) await this.#deps.makeRoom?.();
  }

  /**
   * Returns a meter of the spare space in `folder`, by default in the folder of the disks. `arrival`: the migration or
   * recovery point that writes there, and may use the space that was reserved for it.
   */
  meter({ folder, arrival }: { folder?: string; arrival?: string } = {}): SpaceMeter {
    return new SpaceMeter(() => spareOf(this.#space(this.#others(arrival), folder)));
  }

  /** Frees what this host can do without if `bytes` do not fit, and throws DESTINATION_FULL if they still do not. */
  demand(bytes: number, { folder, arrival }: { folder?: string; arrival?: string } = {}): Promise<void> {
    return this.#refuseSpace(bytes, this.#others(arrival), folder);
  }

  /** Returns what has to stay free on the file systems with the journal or one of these disks. */
  reserves(vbds: readonly { path: string }[]): Promise<Reserve[]> {
    const { paths, limits } = this.#deps;
    return reservesOf([paths.dataDir, paths.vbds, ...vbds.map(({ path }) => path)], limits.freeBytesMin);
  }

  #others(own?: string): Arrival[] {
    return [...this.#arrivals].flatMap(([id, other]) => (id === own ? [] : [other]));
  }

  async #refuseSpace(neededBytes: number, others: readonly Arrival[], folder?: string): Promise<void> {
    const { hostName: host, paths, makeRoom } = this.#deps;
    if (spareOf(this.#space(others, folder)) >= neededBytes) return;
    await renewStats(others.flatMap(({ files }) => files));
    if (spareOf(this.#space(others, folder)) >= neededBytes) return;
    await makeRoom?.();
    const space = this.#space(others, folder);
    if (spareOf(space) >= neededBytes) return;
    throw new NodeError("DESTINATION_FULL", { host, neededBytes, folder: folder ?? paths.vbds, ...space });
  }

  #space(others: readonly Arrival[], folder?: string): Space {
    const { paths, limits } = this.#deps;
    const wanted = folder ?? paths.vbds;
    // Fall back to the data folder: the disks' folder is only created with the first VM.
    const { bavail, blocks, bsize } = statfsSync(existsSync(wanted) ? wanted : paths.dataDir);
    const keptBytes = reserveBytesOf({ blocks, bsize }, limits.freeBytesMin);
    const promisedBytes = sumOf(
      others.map(({ diskBytes, files, bytesBefore }) => diskBytes - (lastSpaceOf(files) - bytesBefore)),
    );
    return { freeBytes: bavail * bsize, reservedBytes: keptBytes + promisedBytes };
  }
}

/** The kernel's estimate of the memory that new processes can have without swapping; undefined where it has none. */
export async function availableMemoryBytes(): Promise<number | undefined> {
  // A sandbox may hide the file.
  const text = await readFile("/proc/meminfo", "utf8").catch(() => "");
  const found = /^MemAvailable:\s+(\d+) kB$/m.exec(text);
  return found === null ? undefined : Number(found[1]) * 1024;
}

function spareOf({ freeBytes, reservedBytes }: Space): number {
  return freeBytes - reservedBytes;
}

/** Like `spaceOf`, for another arrival's files. Does not ask an external disk, which may hang. */
function lastSpaceOf(files: readonly string[]): number {
  const spaces = files.map((path) => {
    const last = lastExternalStat(path);
    return last?.isFile() ? spaceOfFile({ blocks: Number(last.blocks) }) : spaceOf([path]);
  });
  return sumOf(spaces);
}

/** Brings `lastSpaceOf` up to date, as far as the files answer. */
async function renewStats(files: readonly string[]): Promise<void> {
  await Promise.allSettled(files.map(statOrLast));
}

function spaceOf(files: readonly string[]): number {
  return sumOf(files.map((path) => (existsSync(path) ? occupiedBytes(path) : 0)));
}

/**
 * Adds only the positive numbers. If a VM's old copies here are larger than what it needs, that makes no room for other
 * VMs.
 */
function sumOf(numbers: readonly number[]): number {
  return numbers.reduce((sum, each) => sum + Math.max(0, each), 0);
}
