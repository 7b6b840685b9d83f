/** Connects to the QEMUs of libvirt's VMs, by the VMs' UUIDs: see libvirt-monitor.ts. */

import { QmpError } from "../qmp/errors.ts";
import { QmpConnections, type QmpLease } from "../qmp/qmp-connections.ts";
import type { Libvirt } from "./libvirt.ts";
import { LibvirtMonitor } from "./libvirt-monitor.ts";

const GREETING_MS = 60_000;

export class LibvirtConnections {
  readonly #libvirt: Libvirt;
  readonly #expected = new Map<string, LibvirtMonitor>();
  readonly #qmp: QmpConnections;

  constructor(libvirt: Libvirt) {
    this.#libvirt = libvirt;
    this.#qmp = new QmpConnections({
      greetingTimeoutMs: GREETING_MS,
      open: (uuid) => {
        const monitor = this.#expected.get(uuid);
        this.#expected.delete(uuid);
        return monitor === undefined || monitor.destroyed ? new LibvirtMonitor(uuid, { libvirt }) : monitor;
      },
    });
  }

  /** Prepares a connection in advance. The VM's QEMU accepts commands once `ready` resolves. */
  expect(uuid: string, ready: Promise<unknown>): void {
    this.#expected.get(uuid)?.destroy();
    const monitor = new LibvirtMonitor(uuid, { libvirt: this.#libvirt, ready });
    // Ignore the error: `acquire` opens a new connection if this one has failed.
    monitor.once("error", () => undefined);
    this.#expected.set(uuid, monitor);
  }

  /** Like `QmpConnections.acquire`, but if libvirt is restarting, waits for it and tries again. */
  async acquire(uuid: string): Promise<QmpLease> {
    try {
      return await this.#qmp.acquire(uuid);
    } catch (error) {
      if (isAbsent(error)) throw error;
      await this.#libvirt.version().catch(() => Promise.reject(error));
      return this.#qmp.acquire(uuid);
    }
  }
}

/** True if `acquire` has failed because the VM has no QEMU. */
export function isAbsent(error: unknown): boolean {
  return error instanceof QmpError && "isAbsent" in error.detail && error.detail.isAbsent;
}
