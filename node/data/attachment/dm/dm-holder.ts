/**
 * Controls a Xen guest's disks in the kernel. While the guest runs, its device-mapper devices can be switched between
 * the disks' own files or devices and our NBD exports. An eBPF program tracks the guest's writes. The program's bitmaps
 * are never cleared, so they can be read at any time.
 */

import { randomBytes } from "node:crypto";
import { statSync } from "node:fs";
import { stat } from "node:fs/promises";
import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { Generation } from "../../../../protocol/units.ts";
import { sectorsTaken, sysfsOf } from "../../../../storage/files/device-number.ts";
import { isAllocated } from "../../../../storage/files/full-allocation.ts";
import { refuseJustDisplaced, usedPath } from "../../../../storage/files/held-file.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import { command } from "../../../hypervisors/kernel/commands.ts";
import type { ExportPlace } from "../../../hypervisors/kernel/nbd-socket.ts";
import { VbdDevice, type VbdWay } from "../../../hypervisors/kernel/vbd-device.ts";
import { WriteTracker } from "../../../hypervisors/kernel/write-tracker.ts";
import type { NbdVbd } from "../nbd-attachment.ts";
import type { ExportedVbds, Harvest, VbdHolder } from "../vbd-holder.ts";

export type DmHolderOptions = {
  domain: string;
  vbds: readonly NbdVbd[];
  generation: Generation;
  /** The socket of our NBD server. */
  nbdSocketPath: string;
};

export class DmHolder implements VbdHolder {
  readonly keepsMarks = true;
  readonly dropsOldPages = true;
  readonly #options: DmHolderOptions;
  readonly #devices: readonly VbdDevice[];
  /**
   * Shows whether another program has written to a disk's device. For each disk on a block device: the number of
   * sectors written to the device, minus those that the guest has written, at the time when the guest began to use the
   * device directly. If this difference has changed later, another program has written there.
   */
  #surplus: (number | undefined)[] = [];
  #foreign: string | undefined;

  constructor(options: DmHolderOptions) {
    this.#options = options;
    this.#devices = options.vbds.map((vbd) => new VbdDevice(options.domain, vbd));
  }

  /** True if every device of the guest is as large as its disk. */
  get isWhole(): boolean {
    return this.#devices.every(({ path }, index) => sizeOfPath(path) >= this.#options.vbds[index]!.sizeBytes);
  }

  /**
   * True if every file has all of its disk space, so that no write of the guest can fail because the file system is
   * full. Earlier releases did not allocate the space.
   */
  get isAllocated(): boolean {
    return this.#options.vbds.every((vbd, index) => {
      const path = usedPath(vbd);
      if (statSync(path).isBlockDevice()) return true;
      return this.#devices[index]!.keepsSpace && isAllocated({ ...vbd, path });
    });
  }

  /**
   * How the guest reaches its disks now: `served` through our exports, or `native`, that is, directly. Undefined if a
   * disk has no device, or if the disks differ.
   */
  get way(): VbdWay | undefined {
    const [first, ...others] = this.#devices.map(({ way }) => way);
    return others.every((way) => way === first) ? first : undefined;
  }

  get isThere(): boolean {
    return this.#devices.every(({ way }) => way !== undefined);
  }

  /** Always true: the disks can be switched during any operation of Xen on the VM. */
  async isSettled(): Promise<boolean> {
    return true;
  }

  /** Connects devices that wait for our exports, for example because an earlier process of the daemon died. */
  async serve(): Promise<void> {
    const { vbds } = this.#options;
    await Promise.all(this.#devices.map((device, index) => device.ensureServed(this.#place(vbds[index]!))));
  }

  async toExports(): Promise<void> {
    this.#foreign = undefined;
    await this.#allOrNone(
      (device, vbd, index) => device.toExport(this.#place(vbd), () => this.#leaveNative(vbd, index)),
      (device, vbd) => device.toNative(usedPath(vbd), async () => {}),
    );
  }

  /** The device mapper bypasses a device's page cache. The loop device of a file uses that file's cache. */
  async directDisks(): Promise<number[]> {
    const found = await Promise.all(this.#options.vbds.map(({ held, path }) => stat(held?.link ?? path)));
    return found.flatMap((stats, vbd) => (stats.isBlockDevice() ? [vbd] : []));
  }

  async bypass(): Promise<Error | undefined> {
    if (!this.isThere || this.way === "served") return undefined;
    return new Error("a switch to direct I/O failed halfway, and the guest's writes were not recorded");
  }

  async toNative(exported: ExportedVbds): Promise<void> {
    await this.#allOrNone(
      (device, vbd, index) => {
        const path = usedPath(vbd);
        return device.toNative(path, async () => {
          refuseJustDisplaced(vbd, path);
          await exported.flush();
          this.#surplus[index] = surplusOf(path, device.path);
        });
      },
      (device, vbd, index) => device.toExport(this.#place(vbd), () => this.#leaveNative(vbd, index)),
    );
  }

  /**
   * Gives the guest's devices the present size of their disks. A device on one of our exports is connected again,
   * because the kernel's NBD client keeps the size that the export had when it connected. A device on a disk's own file
   * or device gets the new size when it is next moved to an export.
   */
  async grow(): Promise<void> {
    for (const [index, device] of this.#devices.entries()) {
      const vbd = this.#options.vbds[index]!;
      if (device.way !== "served" || sizeOfPath(device.path) >= vbd.sizeBytes) continue;
      await device.toExport(this.#place(vbd), async () => {});
    }
  }

  async track(): Promise<string> {
    const tracker = this.#tracker(`bpf-${this.#options.generation}-${randomBytes(8).toString("hex")}`);
    tracker.begin();
    this.#foreign = undefined;
    return tracker.id;
  }

  async isTracking(id: string): Promise<boolean> {
    return this.#tracker(id).isRecording();
  }

  async written(id: string): Promise<readonly BlockBitmap[]> {
    if (this.#foreign !== undefined) throw new Error(this.#foreign);
    return this.#tracker(id).read();
  }

  async harvest(id: string): Promise<Harvest> {
    return { written: await this.written(id), forget: async () => {} };
  }

  async forget(id: string): Promise<void> {
    this.#tracker(id).drop();
  }

  #tracker(id: string): WriteTracker {
    const devices = this.#devices.map(({ path }, index) => {
      return { path, sizeBytes: this.#options.vbds[index]!.sizeBytes };
    });
    return new WriteTracker(id, devices);
  }

  #place({ exportName, sizeBytes }: NbdVbd): ExportPlace {
    return { socketPath: this.#options.nbdSocketPath, exportName, sizeBytes };
  }

  /**
   * Called when the guest no longer uses the disk's own device. Detects whether another program has written to the
   * device, and drops its page cache: the guest's writes bypassed the cache, and our reads go through it.
   */
  async #leaveNative(vbd: NbdVbd, index: number): Promise<void> {
    const { name } = vbd;
    const path = usedPath(vbd);
    if (!statSync(path).isBlockDevice()) return;
    const before = this.#surplus[index];
    const after = surplusOf(path, this.#devices[index]!.path);
    if (before !== undefined && before !== after)
      this.#foreign = Number.isNaN(before - (after ?? 0))
        ? `the kernel does not count the writes to ${path} (disk ${name}), and something else may have written there: its queue/iostats is 0`
        : `something other than the VM wrote to ${path} (disk ${name})`;
    await command("blockdev", "--flushbufs", path);
  }

  async #allOrNone(
    pivot: (device: VbdDevice, vbd: NbdVbd, index: number) => Promise<void>,
    back: (device: VbdDevice, vbd: NbdVbd, index: number) => Promise<void>,
  ): Promise<void> {
    const { vbds } = this.#options;
    for (const [index, device] of this.#devices.entries()) {
      try {
        await pivot(device, vbds[index]!, index);
      } catch (error) {
        for (let done = 0; done < index; done++) await back(this.#devices[done]!, vbds[done]!, done);
        throw error;
      }
    }
  }
}

/**
 * Counts the sectors that were written to the device `lower`, but not through `upper`, the device that lies on it.
 * Undefined if `lower` is a file. If one of the two devices does not count its writes, the result is NaN. NaN differs
 * from every other result, so the device then counts as changed.
 */
function surplusOf(lower: string, upper: string): number | undefined {
  if (!statSync(lower).isBlockDevice()) return undefined;
  const [below = Number.NaN, above = Number.NaN] = [lower, upper].map((path) => sectorsTaken(sysfsOf(path)));
  return below - above;
}
