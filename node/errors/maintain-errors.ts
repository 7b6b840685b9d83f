/** Errors of `sojourn maintain`. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const MAINTAIN_ERRORS = {
  MAINTAIN_REFUSED: entry<{ reason: string; remedy: string }>(
    1,
    "A maintenance run cannot begin as planned.",
    ({ reason }) => `the run cannot begin: ${reason}; nothing was changed`,
    ({ remedy }) => remedy,
  ),
  MAINTAIN_BUSY: entry<{ host: string }>(
    1,
    "Another maintenance run is not over yet.",
    ({ host }) => `the maintenance run that was started on ${host} is not over yet; nothing was changed`,
    () => "`sojourn maintain --status` shows it, and `sojourn end maintain` ends it",
  ),
  MAINTAIN_NOT_ALLOWED: entry<{ host: string; from: string }>(
    1,
    "A host has not given this host the right to have it serviced.",
    ({ host, from }) => `${host} does not let ${from} maintain it`,
    ({ host, from }) => `type ${toType`sojourn allow ${from} --maintain`} on ${host}`,
  ),
  HOST_SERVICED: entry<{ host: string }>(
    1,
    "The host runs its maintain hook, or is about to reboot.",
    ({ host }) => `${host} is being serviced and may reboot, so no VM may start or arrive there`,
    () => "wait for its turn to end: `sojourn maintain --status`; `sojourn end maintain` ends the run",
  ),
} as const;
