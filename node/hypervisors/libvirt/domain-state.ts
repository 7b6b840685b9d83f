/** Asks libvirt whether a domain runs, and ends one that does. */

import { messageOf } from "../../../protocol/errors.ts";
import { HypervisorError } from "../errors.ts";
import type { DomainStatus } from "../hypervisor.ts";
import { isNoDomain, type Virsh, VirshError } from "./virsh.ts";

/**
 * Asks libvirt for the domain's status. Never rejects: if libvirt does not answer, the status has `isSilent`, and the guest
 * may be running.
 */
export async function askStatus(virsh: Virsh, uuid: string): Promise<DomainStatus> {
  try {
    return statusOf(await virsh.run("domstate", uuid, "--reason"));
  } catch (error) {
    if (error instanceof VirshError && isNoDomain(error.text)) return { state: "shutoff" };
    return { state: "crashed", isSilent: true, detail: messageOf(error) };
  }
}

/** Returns the status. Throws HYPERVISOR_PROCESS_FAILED if libvirt has not answered. */
export function answered(status: DomainStatus): DomainStatus {
  if (!status.isSilent) return status;
  const reason = "libvirt does not answer, so the guest may be running; try again when `virsh list` works";
  throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause: status.detail });
}

/** Ends the domain's guest at once, if it has one. */
export async function endGuest(virsh: Virsh, uuid: string): Promise<void> {
  try {
    await virsh.run("destroy", uuid);
  } catch (error) {
    if (!(error instanceof VirshError) || !isNoDomain(error.text)) throw error;
  }
}

/** Translates `virsh domstate --reason`, such as "shut off (crashed)". */
export function statusOf(text: string): DomainStatus {
  const [, state = "", reason = ""] = /^(.*?)(?: \((.*)\))?$/.exec(text.trim()) ?? [];
  if (state === "paused") return { state: "suspended" };
  if (state === "crashed" || (state === "shut off" && reason === "crashed"))
    return { state: "crashed", detail: `libvirt says: ${text.trim()}` };
  if (state === "shut off") return { state: "shutoff" };
  // Any other state belongs to a living guest.
  return { state: "running" };
}
