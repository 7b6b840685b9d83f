/**
 * A VM's virtual disk as a block device of this host, which Xen's back end serves to the guest. The device exists as
 * long as the VM is here; the device below it changes:
 *
 *     served   the kernel's NBD client on our export; requests wait while the daemon is away
 *     native   the disk's own device, or a loop device on its file
 *
 * The kernel searches each new NBD device for partitions. This host must not use a guest's partitions, and their blocks
 * may still be missing. So each NBD device first gets a placeholder, which reads as zeroes, and then a new connection,
 * to the export. While a VM is received, the placeholder serves its disks until the exports exist.
 */

import { randomBytes } from "node:crypto";
import { statSync, writeFileSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import { quietly } from "../../../protocol/errors.ts";
import { sectorBytesOf } from "../../../storage/files/device-number.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { DeviceError } from "./errors.ts";
import {
  connectDevice,
  devicePath,
  devicesCalled,
  disconnectDevice,
  flushDevice,
  reconnectDevice,
} from "./kernel-nbd.ts";
import { attachLoop, detachLoop, forgetLoop, refusesDiscards } from "./loop-device.ts";
import { MappedDevice, requestsInFlight } from "./mapped-device.ts";
import { type ExportPlace, exportSocket, type KernelSocket, placeholderSocket } from "./nbd-socket.ts";
import { NBD_IDENTIFIER_WORD } from "./udev-rules.ts";
import { WriteTracker } from "./write-tracker.ts";

/** The sector size of all disks in Xen. */
const SECTOR_BYTES = 512;
/**
 * If the daemon is down, the guest's requests wait this long before they fail. If it is down for longer, an operator
 * has to act anyway.
 */
const DEAD_CONNECTION_SECONDS = 7 * 24 * 3600;
/** After the death of an NBD server, the kernel sends an unanswered request again once this time has passed. */
const UNANSWERED_MS = 5000;
/**
 * Delays between attempts to give the kernel a new NBD connection. They grow from `first` to `max`. After `timeout`
 * we give up.
 */
const RECONNECT_MS = { first: 1, max: 250, timeout: 60_000 } as const;

/**
 * Callers that want to change the same device take turns. The key is the device's path, and the value is the queue
 * for that device. `asked`: the number of callers that wait or work now. At 0 the entry is removed.
 */
const queues = new Map<string, { queue: SerialQueue; asked: number }>();

export type VbdWay = "served" | "native";

export class VbdDevice {
  readonly #mapped: MappedDevice;
  readonly #vbd: { name: string; sizeBytes: number };
  /** The identifier that the disk's NBD device has in sysfs. */
  readonly #identifier: string;
  #endPlaceholder: (() => Promise<void>) | undefined;

  constructor(domain: string, vbd: { name: string; sizeBytes: number }) {
    this.#mapped = MappedDevice.ofVbd(domain, vbd.name);
    this.#vbd = vbd;
    this.#identifier = `${NBD_IDENTIFIER_WORD} ${domain}/${vbd.name}`;
  }

  /**
   * The disk's present size. If the disk has grown, this device is enlarged when the device below it is next replaced.
   * Xen's back end notices that and tells the guest.
   */
  get #sizeBytes(): number {
    return this.#vbd.sizeBytes;
  }

  /** The path that Xen's back end opens for the guest. */
  get path(): string {
    return this.#mapped.path;
  }

  /**
   * How the device reaches its data now: `served` by our export, or `native`, from the disk's own file or device.
   * Undefined if the device does not exist.
   */
  get way(): VbdWay | undefined {
    const lower = this.#mapped.lower();
    if (lower === undefined) return undefined;
    return nbdIndex(lower) === undefined ? "native" : "served";
  }

  /** True if the lower device is a loop device that frees no space of its file (see loop-device.ts). */
  get keepsSpace(): boolean {
    const lower = this.#mapped.lower();
    return lower !== undefined && refusesDiscards(lower);
  }

  /** Creates the device on an NBD export of ours that exists already. */
  async createOnExport(place: ExportPlace): Promise<void> {
    await this.#create(await this.#connectToExport(place));
  }

  /**
   * Creates the device before its export exists. Until then it already has the right size and features, but reads as
   * zeroes and refuses writes. The socket at `socketPath` exists only for a moment.
   */
  async createOnPlaceholder(socketPath: string): Promise<void> {
    const { socket, end } = await placeholderSocket(socketPath, { sizeBytes: this.#sizeBytes });
    this.#endPlaceholder = end;
    await this.#create(this.#connect(socket));
  }

  /**
   * Switches the device to the NBD export. `between` runs after the last I/O to the old lower device, and before the
   * first I/O to the export.
   */
  toExport(place: ExportPlace, between: () => Promise<void>): Promise<void> {
    return this.#exclusive(async () => {
      const before = this.#mapped.lower();
      const index = await this.#connectToExport(place);
      try {
        await this.#mapped.exchange(devicePath(index), this.#sizeBytes, between);
      } catch (error) {
        disconnectDevice(index);
        throw error;
      }
      if (before !== undefined) forgetLoop(before);
      // The switch has succeeded, so ignore an error. The next switch disconnects what is left.
      quietly(() => this.#disconnect({ except: index }));
    });
  }

  /**
   * Switches the device to `path`, a file or a device. `between` runs after the last I/O to the export. Throws
   * DEVICE_FAILED, for example if `path` has sectors over 512 bytes: the guest's requests would be misaligned.
   */
  toNative(path: string, between: () => Promise<void>): Promise<void> {
    return this.#exclusive(() => this.#toNative(path, between));
  }

  async #toNative(path: string, between: () => Promise<void>): Promise<void> {
    const isDevice = statSync(path).isBlockDevice();
    const lower = isDevice ? path : await attachLoop(path);
    try {
      const sectorBytes = sectorBytesOf(lower);
      if (sectorBytes > SECTOR_BYTES)
        throw new DeviceError(
          `${path} has sectors of ${sectorBytes} bytes, but Xen guests need sectors of 512 bytes`,
        );
      await this.#mapped.exchange(lower, this.#sizeBytes, between);
    } finally {
      // The loop device disappears when no process has it open any more.
      if (!isDevice) await detachLoop(lower);
    }
    // Ignore an error, as in `toExport`.
    quietly(() => this.#disconnect({}));
  }

  /**
   * Connects the device to the export if it is on a placeholder or a dead connection. A device with a working
   * connection, or on the disk's own file or device, stays there. Call this first on a device that an earlier process
   * left: that process may have died during a swap. Resolves when the export answers. Throws DEVICE_FAILED if the
   * device does not exist.
   */
  ensureServed(place: ExportPlace): Promise<void> {
    return this.#exclusive(async () => {
      const { way } = this;
      if (way === undefined) throw new DeviceError(`${this.path} is gone`);
      const index = nbdIndex(this.#mapped.lower() ?? "");
      if (index !== undefined) {
        await this.#reconnect(index, place, async () => this.#endPlaceholder?.());
        this.#endPlaceholder = undefined;
      }
      await this.#mapped.unblock();
    });
  }

  /**
   * Gives the kernel's NBD device a new connection to the export. The kernel accepts a connection only after it has
   * noticed that the old one is dead, and it does not report whether it has accepted one. So this tries again until
   * the export answers. `endOld` runs when the export has accepted the new connection.
   */
  async #reconnect(index: number, place: ExportPlace, endOld: () => Promise<void>): Promise<void> {
    const socket = await exportSocket(place);
    try {
      await endOld();
      const flushed = flushDevice(index).then(() => true);
      // Avoids an unhandled rejection: `Promise.race` below handles the error.
      flushed.catch(() => undefined);
      const deadline = performance.now() + RECONNECT_MS.timeout;
      for (let failures = 0; performance.now() < deadline; failures++) {
        reconnectDevice({ index, fd: socket.fd, identifier: this.#identifier });
        const waitMs = backOffMs(failures, { firstMs: RECONNECT_MS.first, maxMs: RECONNECT_MS.max });
        if (await Promise.race([flushed, pause(waitMs, false)])) return;
      }
      throw new DeviceError(`${devicePath(index)} could not be reconnected to ${place.exportName}`);
    } finally {
      socket.release();
    }
  }

  get requestsInFlight(): number {
    return this.#mapped.isThere ? requestsInFlight(this.path) : 0;
  }

  /** Makes all present and future requests to our export fail, because the guest is being ended. */
  refuse(): Promise<void> {
    return this.#exclusive(async () => this.#disconnect({}));
  }

  /** Removes the device. Idempotent. Rejects while a guest has it open. */
  remove(): Promise<void> {
    return this.#exclusive(async () => {
      // Stop tracking the writes to this device first: the kernel will give its number to another device.
      if (this.#mapped.isThere) WriteTracker.forgetDevice(this.path);
      const lower = this.#mapped.lower();
      await this.#mapped.remove();
      if (lower !== undefined) forgetLoop(lower);
      this.#disconnect({});
    });
  }

  /** Serializes changes: both the hypervisor adapter and the `Attachment` swap the lower device. */
  async #exclusive<T>(work: () => Promise<T>): Promise<T> {
    const entry = queues.get(this.path) ?? { queue: new SerialQueue(), asked: 0 };
    queues.set(this.path, entry);
    entry.asked += 1;
    try {
      return await entry.queue.run(work);
    } finally {
      entry.asked -= 1;
      if (entry.asked === 0) queues.delete(this.path);
    }
  }

  async #create(index: number): Promise<void> {
    try {
      await this.#mapped.create(devicePath(index), this.#sizeBytes);
    } catch (error) {
      disconnectDevice(index);
      throw error;
    }
  }

  /** Connects a new NBD device to the export without showing the guest's partitions to the kernel. Returns its number. */
  async #connectToExport(place: ExportPlace): Promise<number> {
    const path = `${place.socketPath}-${randomBytes(4).toString("hex")}`;
    const { socket, end } = await placeholderSocket(path, { sizeBytes: this.#sizeBytes });
    let index: number | undefined;
    try {
      index = this.#connect(socket);
      // The flush opens the device for the first time, so the kernel scans the placeholder for partitions.
      await flushDevice(index);
      await this.#reconnect(index, place, end);
      return index;
    } catch (error) {
      if (index !== undefined) disconnectDevice(index);
      await end();
      throw error;
    }
  }

  #connect(socket: KernelSocket): number {
    try {
      const index = connectDevice({
        sizeBytes: this.#sizeBytes,
        blockSizeBytes: SECTOR_BYTES,
        flags: socket.flags,
        fd: socket.fd,
        deadConnectionSeconds: DEAD_CONNECTION_SECONDS,
        identifier: this.#identifier,
      });
      writeFileSync(`/sys/block/nbd${index}/queue/io_timeout`, `${UNANSWERED_MS}`);
      return index;
    } finally {
      socket.release();
    }
  }

  /** Disconnects the disk's NBD devices, also those that an earlier process of this daemon left. */
  #disconnect({ except }: { except?: number }): void {
    for (const index of devicesCalled(this.#identifier)) if (index !== except) disconnectDevice(index);
    void this.#endPlaceholder?.();
    this.#endPlaceholder = undefined;
  }
}

function nbdIndex(path: string): number | undefined {
  const index = /^\/dev\/nbd(\d+)$/.exec(path)?.[1];
  return index === undefined ? undefined : Number(index);
}
