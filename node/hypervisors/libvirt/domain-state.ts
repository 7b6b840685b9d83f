/** Asks libvirt whether a VM runs. */

import { messageOf } from "../../../protocol/errors.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainStatus } from "../hypervisor.ts";
import type { Libvirt } from "./libvirt.ts";
import { isNoDomain } from "./libvirt-error.ts";

/** From libvirt's `virDomainState`. */
export const STATE = { running: 1, paused: 3, shutoff: 5, crashed: 6 } as const;
/** From libvirt's `virDomainShutoffReason`. */
export const SHUTOFF_REASON = { crashed: 3, saved: 5 } as const;
/** From libvirt's `virDomainCrashedReason`. */
const PANICKED = 1;

/**
 * Asks libvirt for the VM's status. Never rejects: if libvirt does not answer, the status has `isSilent`, and the guest
 * may be running.
 */
export async function askStatus(libvirt: Libvirt, uuid: string): Promise<DomainStatus> {
  try {
    return statusOf(await libvirt.state(uuid));
  } catch (error) {
    if (isNoDomain(error)) return { state: "shutoff" };
    return { state: "crashed", isSilent: true, detail: messageOf(error) };
  }
}

/** Returns the status. Throws HYPERVISOR_PROCESS_FAILED if libvirt has not answered. */
export function answered(status: DomainStatus): DomainStatus {
  if (!status.isSilent) return status;
  const reason = "libvirt does not answer, so the guest may be running; try again when `virsh list` works";
  throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause: status.detail });
}

/** `detail` has the words of `virsh domstate --reason`. */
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
