/** Errors of test boots. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const TRIAL_ERRORS = {
  TRIAL_REFUSED: entry<{ domain: string; host: string; reason: string; remedy: string }>(
    1,
    "The host cannot run a test boot of the VM.",
    ({ domain, host, reason }) => `${domain} cannot be test-booted on ${host}: ${reason}`,
    ({ remedy }) => remedy,
  ),
  TRIAL_FAILED: entry<{ domain: string; host: string; point: string; reason: string }>(
    1,
    "The replica did not boot in a test boot.",
    ({ domain, host, point, reason }) => `point ${point} of ${domain} did not boot on ${host}: ${reason}`,
    ({ domain, host }) =>
      `the VM and the replica are unchanged; ${toType`sojourn try ${domain}`} on ${host} gives you the guest's console`,
  ),
  TRIAL_CUT_SHORT: entry<{ domain: string; host: string; reason: string }>(
    1,
    "The host had to end a test boot early.",
    ({ domain, host, reason }) => `${host} has ended the test boot of ${domain}: ${reason}`,
    () => "this does not mean that the replica is damaged; try again",
  ),
} as const;
