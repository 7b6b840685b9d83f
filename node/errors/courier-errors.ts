/** Errors of `--quiesce`, `export` and `import`. */

import { entry } from "./error-entry.ts";

export const COURIER_ERRORS = {
  GUEST_AGENT: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The guest's file systems cannot be frozen, because no guest agent does it.",
    ({ domain, reason }) => `the file systems of ${domain} cannot be frozen: ${reason}; nothing was changed`,
    ({ remedy }) => remedy,
  ),
} as const;
