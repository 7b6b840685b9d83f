/** Error texts that one host sends for display on another host. */

import { nodeErrorOf } from "./told-errors.ts";

/** The reason shown when a VM that is off cannot move to a host, because that host runs an earlier version. */
export const TAKES_NO_OFF_DOMAINS =
  "it runs an earlier version of Sojourn, which takes only domains that run";

/** The reason shown when a paused libvirt VM cannot move to a host, because that host runs an earlier version. */
export const TAKES_NO_PAUSED =
  "it runs an earlier version of Sojourn, which takes no paused libvirt VM; update it, or resume the guest";

/** The reason shown when a VM with a qcow2 image cannot move to a host, because that host runs an earlier version. */
export const TAKES_NO_QCOW2 =
  "it runs an earlier version of Sojourn, which takes only raw disks, and no qcow2";

/** The reason shown when a VM with a base image cannot move to a host, because that host runs an earlier version. */
export const TAKES_NO_LAYERS =
  "it runs an earlier version of Sojourn, which takes no disks with backing files";

/** Turns an error into the refusal that this host sends to the source of a VM. */
export function refusalOf(error: unknown): { code: string; reason: string } {
  const { code, message, remedy } = nodeErrorOf(error);
  // Leave out the remedies of these two codes: they only help with a VM that is created or runs on this host.
  const isToldWhole = remedy === undefined || code === "DOMAIN_SPEC" || code === "HYPERVISOR_FAILED";
  return { code, reason: isToldWhole ? message : `${message}; ${remedy}` };
}

/** Replaces "this host" in a text from another host by that host's name. */
export function wordsOf(hostName: string, text: string): string {
  return text.replaceAll("this host", hostName);
}
