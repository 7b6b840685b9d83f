/**
 * A device-mapper device whose lower device can be swapped while a guest uses it:
 *
 *     guest ── blkback ── /dev/mapper/sojourn-… ── linear ──┬── /dev/nbdN, our export
 *                                                           └── an LV, a partition, a loop device on a file
 *
 * The mapping is always `linear`, which costs nothing and passes a disk's errors on to the guest. A `multipath`
 * mapping could hold the guest's requests while our server is away, but it would hang the guest on a bad sector. It
 * is not needed, because the kernel's NBD client also holds the requests while our server is away (kernel-nbd.ts).
 */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { realpath } from "node:fs/promises";
import { basename, join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import { toType } from "../../../protocol/command-text.ts";
import { sysfsOf } from "../../../storage/files/device-number.ts";
import { SLOW_MS } from "../../system/run.ts";
import { command } from "./commands.ts";
import { DeviceError } from "./errors.ts";
import { uppersOf } from "./upper-devices.ts";

const FOLDER = "/dev/mapper";
const SECTOR_BYTES = 512;
/** Delays between attempts to resume a device. */
const RESUME_DELAYS = { firstMs: 10, maxMs: 1000 } as const;

const VBD_PREFIX = "sojourn-";
/** Matches the VM's id too: the prefix alone would match LVM volumes of a group `sojourn`, such as `sojourn-web`. */
const VBD_NAME = new RegExp(`^${VBD_PREFIX}[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}-`);

export class MappedDevice {
  readonly name: string;
  readonly path: string;

  /** `name`: at most 127 letters, digits and characters of `#+-.:=@_`. */
  constructor(name: string) {
    this.name = name;
    this.path = join(FOLDER, name);
  }

  /** The device of a VM's disk. It has the same name on every host. */
  static ofVbd(domain: string, vbd: string): MappedDevice {
    return new MappedDevice(`${VBD_PREFIX}${domain}-${vbd}`);
  }

  /** Whether a device with this name is that of a VM's disk. */
  static isOfVbd(name: string): boolean {
    return VBD_NAME.test(name);
  }

  get isThere(): boolean {
    return existsSync(this.path);
  }

  async create(lower: string, sizeBytes: number): Promise<void> {
    await command("dmsetup", "create", this.name, "--table", tableOf(lower, sizeBytes));
  }

  /**
   * Replaces the device below this one by `lower`. Requests in flight end first, later ones wait, and `between` runs
   * while nothing reaches either device. If `between` fails or the kernel refuses, nothing has changed.
   */
  async exchange(lower: string, sizeBytes: number, between: () => Promise<void>): Promise<void> {
    await command("dmsetup", "load", this.name, "--table", tableOf(lower, sizeBytes));
    try {
      // `--nolockfs`: this host has not mounted a file system from the device, so there is none to lock.
      await command("dmsetup", "suspend", "--nolockfs", this.name);
      await between();
    } catch (error) {
      await this.#untilResumed(() => this.unblock());
      throw error;
    }
    const resume = (): Promise<string> => command("dmsetup", "resume", this.name);
    try {
      await resume();
    } catch (error) {
      await this.#untilResumed(resume);
      // If the kernel has refused the new table, it has dropped it, and the device has resumed with the old one.
      if (this.lower() !== `/dev/${basename(await realpath(sysfsOf(lower)))}`) throw error;
    }
  }

  /**
   * Repeats `resume` until it succeeds, for at most `SLOW_MS`. It fails while the host cannot start a process, and the
   * guest's I/O hangs as long as the device is suspended.
   */
  async #untilResumed(resume: () => Promise<unknown>): Promise<void> {
    const deadline = performance.now() + SLOW_MS;
    for (let failures = 0; ; failures++) {
      try {
        await resume();
        return;
      } catch (error) {
        if (!this.isThere || performance.now() > deadline) throw error;
      }
      await pause(backOffMs(failures, RESUME_DELAYS));
    }
  }

  /**
   * Resumes a device that an interrupted table swap left suspended, and keeps the old table. If the kernel still waits for
   * requests in flight, so does this call.
   */
  async unblock(): Promise<void> {
    await command("dmsetup", "clear", this.name);
    await command("dmsetup", "resume", this.name);
  }

  /** The path of the device below this one; undefined if this device does not exist. */
  lower(): string | undefined {
    if (!this.isThere) return undefined;
    const [name] = readdirSync(join(sysfsOf(this.path), "slaves"));
    return name === undefined ? undefined : `/dev/${name}`;
  }

  /** Removes the device if it exists. Rejects while it is in use; the error names the devices on top of it. */
  async remove(): Promise<void> {
    if (!this.isThere) return;
    try {
      await command("dmsetup", "remove", "--retry", this.name);
    } catch (error) {
      const uppers = this.#uppers();
      if (uppers.length === 0) throw error;
      const what = uppers.join(", ");
      const reason = `this host has created ${what} on top of the guest's disk ${this.name}, for example because the guest's volume group was activated here; ${toType`dmsetup remove ${uppers}`} frees the disk`;
      throw new DeviceError(reason, { cause: error });
    }
  }

  /** The names of the device-mapper devices on top of this one, in the order in which they can be removed. */
  #uppers(): string[] {
    const mapped = uppersOf(sysfsOf(this.path)).filter(({ isMapped }) => isMapped);
    return [...new Set(mapped.map(({ name }) => name).reverse())];
  }
}

/** Number of requests that the device has not answered yet. */
export function requestsInFlight(path: string): number {
  const [reads = "0", writes = "0"] = readFileSync(join(sysfsOf(path), "inflight"), "utf8")
    .trim()
    .split(/\s+/);
  return Number(reads) + Number(writes);
}

function tableOf(lower: string, sizeBytes: number): string {
  return `0 ${Math.floor(sizeBytes / SECTOR_BYTES)} linear ${lower} 0`;
}
