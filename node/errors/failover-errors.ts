/** Errors of automatic failover (`protect --failover`). */

import { entry } from "./error-entry.ts";

export const FAILOVER_ERRORS = {
  RESTART_REFUSED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The VM cannot have automatic failover.",
    ({ domain, reason }) => `${domain} cannot have automatic failover: ${reason}`,
    ({ remedy }) => remedy,
  ),
  DOMAIN_GUARDED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The VM has automatic failover, and that does not allow the command now.",
    ({ domain, reason }) => `${domain} has automatic failover, and ${reason}`,
    ({ remedy }) => remedy,
  ),
} as const;
