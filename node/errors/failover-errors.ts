/** Errors of automatic failover (`protect --restart`). */

import { entry } from "./error-entry.ts";

export const FAILOVER_ERRORS = {
  RESTART_REFUSED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The domain cannot be made to restart by itself.",
    ({ domain, reason }) => `${domain} cannot restart by itself: ${reason}`,
    ({ remedy }) => remedy,
  ),
  DOMAIN_GUARDED: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The domain restarts by itself, and its voters stand in the way of the command.",
    ({ domain, reason }) => `${domain} restarts by itself, and ${reason}`,
    ({ remedy }) => remedy,
  ),
} as const;
