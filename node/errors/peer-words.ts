/** Texts that one host writes, and users of another host read. */

import { nodeErrorOf } from "./told-errors.ts";

/** Why a host of an earlier version does not get a domain that is off. */
export const TAKES_NO_OFF_DOMAINS =
  "it runs an earlier version of Sojourn, which takes only domains that run";

/** Why a host of an earlier version does not get a domain with a qcow2 image. */
export const TAKES_NO_QCOW2 =
  "it runs an earlier version of Sojourn, which takes only raw disks, and no qcow2";

/** Turns an error into the refusal that this host sends to the source of a domain. */
export function refusalOf(error: unknown): { code: string; reason: string } {
  const { code, message, remedy } = nodeErrorOf(error);
  // Leave out the remedies of these two codes: they only help with a domain that is created or runs on this host.
  const isToldWhole = remedy === undefined || code === "DOMAIN_SPEC" || code === "HYPERVISOR_FAILED";
  return { code, reason: isToldWhole ? message : `${message}; ${remedy}` };
}

/** Another host calls itself "this host". Returns its text with its name instead. */
export function wordsOf(hostName: string, text: string): string {
  return text.replaceAll("this host", hostName);
}
