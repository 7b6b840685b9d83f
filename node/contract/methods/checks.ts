/** The RPC methods that check and mend the stored copies of a VM (CHECKS.md). */

import { z } from "zod";
import { domainParams, reference } from "../fields.ts";
import { method, TO_OWNER } from "../method.ts";
import { CheckProgress, CheckReport, CopyCheck, Resolution, ResolvedConflicts } from "../schemas/checks.ts";

export const checkMethods = {
  /** Checks and repairs the VM's copies on all hosts. If the caller disconnects, the checks continue, rate-limited. */
  check: method({
    params: domainParams.extend({
      host: reference.describe("check only this host and the VM's own").exactOptional(),
    }),
    event: CheckProgress,
    result: CheckReport,
    audited: [],
  }),
  /**
   * Lists what the last checks have found: of one VM's copies on all hosts, or of all copies on this host. Another host
   * always gets only this host's copies.
   */
  checks: method({
    params: z.strictObject({ domain: reference.exactOptional() }),
    result: z.array(CopyCheck).readonly(),
    audited: false,
    isOpenToMembers: true,
    http: {
      path: "/domains/{domain}/checks",
      summary: "What the last check of each copy of the VM has found",
    },
  }),
  /** Ends the conflicts of one of this host's VMs. For `put-back`, the VM must be off. */
  "resolve-conflicts": method({
    params: z.strictObject({
      domain: reference,
      how: Resolution,
    }),
    result: ResolvedConflicts,
    audited: ["how"],
    forwarded: TO_OWNER,
  }),
};
