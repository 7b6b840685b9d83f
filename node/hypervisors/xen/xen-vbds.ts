/**
 * The virtual disks of a VM as devices of this host (see vbd-device.ts), and the files by which the block script finds
 * them: `<folder>/<vbd>` holds the device's path while the VM may run here.
 */

import { mkdir, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import type { VbdAttachment } from "../hypervisor.ts";
import { command } from "../kernel/commands.ts";
import { DEVICES_FOLDER } from "../kernel/udev-rules.ts";
import { VbdDevice } from "../kernel/vbd-device.ts";

const IDLE_POLL_MS = 5;
const IDLE_TIMEOUT_MS = 10_000;

/** A VM's disks, whichever back end of Xen serves them. */
export type XenDisks = Pick<XenVbds, keyof XenVbds>;

export class XenVbds {
  readonly #vbds: readonly VbdAttachment[];
  readonly #devices: readonly VbdDevice[];
  readonly #folder: string;
  readonly #areCached: boolean;

  /** `areCached`: the guest may use the devices through dom0's page cache. */
  constructor(domain: string, vbds: readonly VbdAttachment[], { areCached = false } = {}) {
    this.#areCached = areCached;
    this.#vbds = vbds;
    this.#devices = vbds.map((vbd) => new VbdDevice(domain, vbd));
    this.#folder = join(DEVICES_FOLDER, domain);
  }

  /** Creates the devices on existing exports, for a VM that starts here. */
  attach(): Promise<void> {
    return this.#each((device, vbd) => device.createOnExport(vbd));
  }

  /** Creates the devices before the exports exist. `socketPath` returns paths for temporary sockets. */
  attachPlaceholders(socketPath: (vbd: string) => string): Promise<void> {
    return this.#each((device, { name }) => device.createOnPlaceholder(socketPath(name)));
  }

  /** Moves the devices to our exports, from placeholders or from lost connections. Resolves when the exports answer. */
  async switchToExports(): Promise<void> {
    await Promise.all(this.#devices.map((device, index) => device.ensureServed(this.#vbds[index]!)));
    // The cache may hold a placeholder's zeroes.
    if (this.#areCached && this.#devices.length > 0)
      await command("blockdev", "--flushbufs", ...this.#devices.map(({ path }) => path));
  }

  get areThere(): boolean {
    return this.#devices.every(({ way }) => way !== undefined);
  }

  /** Resolves when all requests that the VM issued before it was suspended have been answered. */
  async settled(): Promise<void> {
    const deadline = performance.now() + IDLE_TIMEOUT_MS;
    // Check twice: the back end may take a request from its ring between two checks.
    for (let idle = 0; idle < 2 && performance.now() < deadline; ) {
      idle = this.#devices.some(({ requestsInFlight }) => requestsInFlight > 0) ? 0 : idle + 1;
      await pause(IDLE_POLL_MS);
    }
  }

  /** Per disk name: its device, and what the device leads to. */
  describe(): Record<string, string> {
    return Object.fromEntries(
      this.#vbds.map(({ name }, index) => {
        const { path, way = "gone" } = this.#devices[index]!;
        return [name, `${path} (${way})`];
      }),
    );
  }

  /** Lets all present and future requests of the VM fail, so that it can end. */
  async refuse(): Promise<void> {
    await Promise.all(this.#devices.map((device) => device.refuse()));
  }

  /** Removes the files first, so that no VM can attach the devices, then the devices. Idempotent. */
  async detach(): Promise<void> {
    await rm(this.#folder, { recursive: true, force: true });
    for (const device of this.#devices) await device.remove();
  }

  async #each(create: (device: VbdDevice, vbd: VbdAttachment) => Promise<void>): Promise<void> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    try {
      for (const [index, device] of this.#devices.entries()) {
        const vbd = this.#vbds[index]!;
        await create(device, vbd);
        await writeFile(join(this.#folder, vbd.name), device.path);
      }
    } catch (error) {
      await this.detach();
      throw error;
    }
  }
}
