/** Error texts that one host sends for display on another host. */

import { nodeErrorOf } from "./told-errors.ts";

/** Turns an error into the refusal that this host sends to the source of a VM. */
export function refusalOf(error: unknown): { code: string; reason: string } {
  const { code, message, remedy } = nodeErrorOf(error);
  // Leave out the remedies of these two codes: they only help with a VM that is created or runs on this host.
  const isToldWhole = remedy === undefined || code === "DOMAIN_SPEC" || code === "HYPERVISOR_FAILED";
  return { code, reason: isToldWhole ? message : `${message}; ${remedy}` };
}

/** Returns HOST_TOO_OLD as one text with its remedy; undefined for other errors. */
export function versionRefusalIn(error: unknown): string | undefined {
  return nodeErrorOf(error).code === "HOST_TOO_OLD" ? refusalOf(error).reason : undefined;
}

/** Replaces "this host" in a text from another host by that host's name. */
export function wordsOf(hostName: string, text: string): string {
  return text.replaceAll("this host", hostName);
}
