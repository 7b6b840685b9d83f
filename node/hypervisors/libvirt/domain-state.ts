/** Asks libvirt whether a VM runs. */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainStatus } from "../hypervisor.ts";
import { qemuProcessOf } from "./guest-process.ts";
import type { Libvirt } from "./libvirt.ts";
import { isNoDomain } from "./libvirt-error.ts";

/** From libvirt's `virDomainState`. */
export const STATE = { running: 1, paused: 3, shutoff: 5, crashed: 6 } as const;
/** From libvirt's `virDomainShutoffReason`. */
export const SHUTOFF_REASON = { crashed: 3, saved: 5 } as const;
/** From libvirt's `virDomainCrashedReason`. */
const PANICKED = 1;
/** From libvirt's `virDomainPausedReason`. */
const PAUSED_BY_USER = 1;
const FORGOTTEN = "libvirt reports the VM as shut off, but its QEMU runs";

/**
 * Asks libvirt for the VM's status. Never rejects: if libvirt does not answer, or has forgotten a QEMU that
 * still exists, the status has `isSilent`, and the guest may be running.
 */
export async function askStatus(libvirt: Libvirt, uuid: string): Promise<DomainStatus> {
  try {
    const first = await stateOf(libvirt, uuid);
    const pid = first.state === STATE.shutoff ? qemuProcessOf(libvirt.socketFolder, uuid)?.pid : undefined;
    if (pid === undefined) return statusOf(first);
    // The guest may have started between the two checks. If not, libvirtd has lost track of it at a restart.
    const second = await stateOf(libvirt, uuid);
    if (second.state !== STATE.shutoff || qemuProcessOf(libvirt.socketFolder, uuid)?.pid !== pid)
      return statusOf(second);
    const detail = `${FORGOTTEN}; shut the guest down from within, type ${toType`kill ${String(pid)}`}, and start the VM again`;
    return { state: "crashed", isSilent: true, detail };
  } catch (error) {
    return { state: "crashed", isSilent: true, detail: messageOf(error) };
  }
}

/** True after `virsh suspend`, even if a migration has changed QEMU's run state since. */
export async function isPausedByUser(libvirt: Libvirt, uuid: string): Promise<boolean> {
  const { state, reason } = await stateOf(libvirt, uuid);
  return state === STATE.paused && reason === PAUSED_BY_USER;
}

function stateOf(libvirt: Libvirt, uuid: string): ReturnType<Libvirt["state"]> {
  return libvirt.state(uuid).catch((error: unknown) => {
    if (!isNoDomain(error)) throw error;
    return { state: STATE.shutoff, reason: 0 };
  });
}

/** Returns the status. Throws HYPERVISOR_PROCESS_FAILED if libvirt has not answered. */
export function answered(status: DomainStatus): DomainStatus {
  if (!status.isSilent) return status;
  const reason =
    forgottenGuest(status)?.join("; ") ??
    "libvirt does not answer, so the guest may be running; try again when `virsh list` works";
  throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause: status.detail });
}

/** Returns a reason and a remedy if libvirt has lost track of the running guest. */
export function forgottenGuest({ detail }: DomainStatus): [reason: string, remedy: string] | undefined {
  return detail?.startsWith(FORGOTTEN) ? [FORGOTTEN, detail.slice(`${FORGOTTEN}; `.length)] : undefined;
}

/** Translates libvirt's state into ours. `detail` uses the wording of `virsh domstate --reason`. */
function statusOf({ state, reason }: { state: number; reason: number }): DomainStatus {
  if (state === STATE.paused) return { state: "suspended" };
  if (state === STATE.crashed)
    return {
      state: "crashed",
      detail: `libvirt says: crashed (${reason === PANICKED ? "panicked" : "unknown"})`,
    };
  if (state === STATE.shutoff && reason === SHUTOFF_REASON.crashed)
    return { state: "crashed", detail: "libvirt says: shut off (crashed)" };
  // Any other state belongs to a living guest.
  return { state: state === STATE.shutoff ? "shutoff" : "running" };
}
