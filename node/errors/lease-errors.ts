/** Errors of VMs that run only with a lease. */

import { toType } from "../../protocol/command-text.ts";
import { entry } from "./error-entry.ts";

export const LEASE_ERRORS = {
  NO_LEASE: entry<{ domain: string }>(
    1,
    "The VM has automatic failover, and this host has no lease for it.",
    ({ domain }) =>
      `${domain} may not run on this host now: it has automatic failover, and this host has no lease for it`,
    ({ domain }) => `${toType`sojourn show ${domain}`} says which voters answer`,
  ),
  FUSE_FAILED: entry<{ domain: string; reason: string }>(
    1,
    "This host cannot guarantee to stop the VM when its failover lease expires.",
    ({ domain, reason }) => `${domain} cannot have automatic failover, because it could run twice: ${reason}`,
    () => "fix that, and run this again; the VM is unchanged",
  ),
} as const;
