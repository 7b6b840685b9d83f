/** Errors of `--quiesce`, and of offline seeding (`export` and `import`). */

import { entry } from "./error-entry.ts";

export const SEEDING_ERRORS = {
  GUEST_AGENT: entry<{ domain: string; reason: string; remedy: string }>(
    1,
    "The guest's file systems cannot be frozen, because no guest agent is available for that.",
    ({ domain, reason }) => `the file systems of ${domain} cannot be frozen: ${reason}; nothing was changed`,
    ({ remedy }) => remedy,
  ),
  COURIER_FILE: entry<{ file: string; reason: string; remedy: string }>(
    1,
    "The file of an export or import cannot be written or read, or is damaged.",
    ({ file, reason }) => `${file} cannot be used: ${reason}`,
    ({ remedy }) => remedy,
  ),
  COURIER_STOPPED: entry<{ what: string; reason: string }>(
    1,
    "An export or import has ended early. It has not harmed the VM.",
    ({ what, reason }) => `the ${what} is not complete: ${reason}`,
    () => "run the same command again when the cause is gone: it continues where it stopped",
  ),
  IMPORT_REFUSED: entry<{ file: string; domain: string; reason: string; remedy: string }>(
    1,
    "This host refuses to import the file.",
    ({ file, domain, reason }) => `${domain} is not imported from ${file}: ${reason}`,
    ({ remedy }) => remedy,
  ),
} as const;
