/** Texts that one host writes, and users of another host read. */

import { nodeErrorOf } from "./told-errors.ts";

/** Why a host of an earlier version does not get a domain that is off. */
export const TAKES_NO_OFF_DOMAINS =
  "it runs an earlier version of Sojourn, which takes only domains that run";

/** Why a host of an earlier version does not get a domain with a qcow2 image. */
export const TAKES_NO_QCOW2 =
  "it runs an earlier version of Sojourn, which takes only raw disks, and no qcow2";

/** What this host tells another one whose domain it does not take. */
export function refusalOf(error: unknown): { code: string; reason: string } {
  const { code, message, remedy } = nodeErrorOf(error);
  // These remedies are for a domain that is being created or runs on this host.
  const isToldWhole = remedy === undefined || code === "DOMAIN_SPEC" || code === "HYPERVISOR_FAILED";
  return { code, reason: isToldWhole ? message : `${message}; ${remedy}` };
}

/** Another host calls itself "this host". Returns its text with its name instead. */
export function wordsOf(hostName: string, text: string): string {
  return text.replaceAll("this host", hostName);
}
