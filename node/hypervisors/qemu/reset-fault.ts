/**
 * Handles QEMUs that crash when their guest reboots. Earlier versions of Sojourn received VMs with `announce-rounds` 0.
 * If the guest's driver of a virtio network card can announce itself, QEMU then frees a timer, and uses it again when
 * the card is reset. A migration replaces the QEMU, and so does a start.
 *
 * Such a QEMU is told to stop its guest instead of resetting the machine. The daemon then boots the VM in a new QEMU.
 * But Linux since 6.15 (and 6.12.y) itself resets the card before it reboots or powers off. Then QEMU ends, and the
 * kernel's log proves that it was this fault.
 */

import { readdirSync } from "node:fs";
import { crashedAt } from "../../system/kernel-log.ts";
import type { DomainFolder } from "../domain-folder.ts";
import { type DomainStatus, isOff } from "../hypervisor.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { parseQemuConfig } from "./config.ts";

const NEEDED = ["VIRTIO_NET_F_GUEST_ANNOUNCE", "VIRTIO_NET_F_CTRL_VQ"];
/** The reasons in a SHUTDOWN event which mean that QEMU stopped the guest instead of resetting it. */
const RESETS: readonly unknown[] = ["guest-reset", "host-qmp-system-reset"];
/** The address at which QEMU crashes: it reads the freed timer's list through a null pointer. */
const FREED_TIMER = 8;

/** A QEMU that has the fault. `isRebooting` is set once it has ended: true if its guest only wanted to reboot. */
type Fault = { threads: readonly number[]; isResetting: boolean; isRebooting?: boolean };

export class ResetFaults {
  /** The QEMUs of this host that have the fault, by the path of their VM's folder. */
  readonly #faults = new Map<string, Fault>();

  /** Checks whether a QEMU would crash at its guest's reboot. If so, prevents that where possible, and calls `found`. */
  async watch(client: QmpClient, folder: DomainFolder, found: () => void): Promise<void> {
    const file = await folder.domain();
    if (file?.mode !== "incoming") return;
    const { nics } = parseQemuConfig(file.spec.config);
    if (nics.length === 0) return;
    const { "announce-rounds": rounds } = await client.execute("query-migrate-parameters");
    const pid = (await folder.process())?.pid;
    if (rounds !== 0 || pid === undefined) return;
    const look = async (): Promise<void> => {
      if (this.#faults.has(folder.path) || !(await announcesItself(client, nics.length))) return;
      await client.execute("set-action", { reboot: "shutdown" });
      const threads = readdirSync(`/proc/${pid}/task`).map(Number);
      this.#faults.set(folder.path, { threads, isResetting: false });
      found();
    };
    client.onEvent(({ event, data }) => {
      const fault = this.#faults.get(folder.path);
      if (event === "SHUTDOWN" && fault !== undefined) fault.isResetting = RESETS.includes(data.reason);
      // Check again at the resume: while a guest is still being received, its network cards' state is incomplete.
      if (event === "RESUME") look().catch(() => undefined);
    });
    await look();
  }

  /** Call this when the VM's QEMU is replaced or ended on purpose. */
  forget({ path }: DomainFolder): void {
    this.#faults.delete(path);
  }

  /** True if the kernel's log shows that the VM's QEMU crashed on the freed timer. */
  hasCrashed({ path }: DomainFolder): boolean {
    const fault = this.#faults.get(path);
    return fault !== undefined && crashedAt(FREED_TIMER, fault.threads);
  }

  /** Adds `endsAtReboot` or `isRebooting` to the status of a VM whose QEMU has the fault. */
  complete(status: DomainStatus, folder: DomainFolder): DomainStatus {
    const fault = this.#faults.get(folder.path);
    if (fault === undefined) return status;
    if (!isOff(status.state)) return { ...status, endsAtReboot: true };
    if (status.isSilent) return status;
    // Read the kernel's log once: it is long, and each list of VMs asks for the status.
    fault.isRebooting ??= fault.isResetting || this.hasCrashed(folder);
    return fault.isRebooting ? { ...status, isRebooting: true } : status;
  }
}

/** Whether the guest's driver can announce itself on one of its network cards. */
async function announcesItself(client: QmpClient, nics: number): Promise<boolean> {
  for (let index = 0; index < nics; index++) {
    const path = `/machine/peripheral/nic${index}-device/virtio-backend`;
    // Only virtio cards have this path.
    const status = await client.execute("x-query-virtio-status", { path }).catch(() => undefined);
    const features = status?.["guest-features"]["dev-features"] ?? [];
    if (NEEDED.every((name) => features.some((feature) => feature.startsWith(`${name}:`)))) return true;
  }
  return false;
}
