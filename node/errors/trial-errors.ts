/** Errors of test boots. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const TRIAL_ERRORS = {
  TRIAL_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The host cannot boot a throw-away guest of the VM.",
    ({ domain, host, reason }) => `${domain} cannot be tried on ${host}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  TRIAL_FAILED: entry<{ domain: string; host: string; point: string; reason: string }>(
    1,
    "A throw-away guest did not boot from the replica.",
    ({ domain, host, point, reason }) => `point ${point} of ${domain} did not boot on ${host}: ${reason}`,
    ({ domain, host }) =>
      `the VM and the replica are unchanged; ${toType`sojourn try ${domain}`} on ${host} gives you the guest's console`,
  ),
  TRIAL_CUT_SHORT: entry<{ domain: string; host: string; reason: string }>(
    1,
    "The host had to end a throw-away guest.",
    ({ domain, host, reason }) => `${host} has ended the test boot of ${domain}: ${reason}`,
    () => "this says nothing about the replica; try again",
  ),
} as const;
