/** Connects to the QEMUs of libvirt's domains, by the domains' UUIDs: see virsh-monitor.ts. */

import { QmpError } from "../qmp/errors.ts";
import { QmpConnections, type QmpLease } from "../qmp/qmp-connections.ts";
import type { Virsh } from "./virsh.ts";
import { VirshMonitor } from "./virsh-monitor.ts";

const GREETING_MS = 60_000;

export class LibvirtConnections {
  readonly #virsh: Virsh;
  readonly #expected = new Map<string, VirshMonitor>();
  readonly #qmp: QmpConnections;

  constructor(virsh: Virsh) {
    this.#virsh = virsh;
    this.#qmp = new QmpConnections({
      greetingTimeoutMs: GREETING_MS,
      open: (uuid) => {
        const monitor = this.#expected.get(uuid);
        this.#expected.delete(uuid);
        return monitor === undefined || monitor.destroyed ? new VirshMonitor(uuid, { virsh }) : monitor;
      },
    });
  }

  /** Prepares a connection in advance. The domain's QEMU accepts commands once `ready` resolves. */
  expect(uuid: string, ready: Promise<unknown>): void {
    this.#expected.get(uuid)?.destroy();
    const monitor = new VirshMonitor(uuid, { virsh: this.#virsh, ready });
    // Ignore the error: `acquire` opens a new connection if this one has failed.
    monitor.once("error", () => undefined);
    this.#expected.set(uuid, monitor);
  }

  /** Like `QmpConnections.acquire`, but if libvirt is restarting, waits for it and tries again. */
  async acquire(uuid: string): Promise<QmpLease> {
    try {
      return await this.#qmp.acquire(uuid);
    } catch (error) {
      const isAbsent = error instanceof QmpError && "isAbsent" in error.detail && error.detail.isAbsent;
      if (isAbsent) throw error;
      await this.#virsh.run("version").catch(() => Promise.reject(error));
      return this.#qmp.acquire(uuid);
    }
  }
}
