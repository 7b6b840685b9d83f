/**
 * The result of a migration for the caller that started or cancelled it: a report, or an error that says where the VM
 * is.
 */

import type { HopReport } from "../../../contract/api.ts";
import { NodeError } from "../../../errors/errors.ts";
import { type TooBusy, tooBusyRemedy } from "./memory/too-busy.ts";

export type Outcome =
  | { kind: "completed"; report: HopReport; whyGuestLost?: string | undefined }
  | { kind: "cancelled" | "failed" | "ended" | "undecided" | "unfinished"; reason: string }
  | { kind: "too-busy"; reason: string; busy: TooBusy }
  | { kind: "refused"; cause: string; reason: string };

/** Facts for messages: the names of the VM, this host and the destination, and whether the VM is off. */
export type Names = { domain: string; self: string; to: string; isOff: boolean };

/** Returns the report of a completed migration. Throws MIGRATION_… for every other outcome, and for a lost guest. */
export function reportOf(outcome: Outcome, { domain, self, to, isOff }: Names): HopReport {
  if (outcome.kind === "completed") {
    const { report, whyGuestLost: reason } = outcome;
    if (reason === undefined) return report;
    throw new NodeError("MIGRATION_NOT_BOOTED", { domain, host: to, reason, isLost: true });
  }
  const { kind, reason } = outcome;
  const here = { domain, host: self, reason };
  const there = { domain, host: to, reason, ...(isOff && { isOff }) };
  if (kind === "cancelled") throw new NodeError("MIGRATION_CANCELLED", here);
  if (kind === "refused") throw new NodeError("MIGRATION_REFUSED", { ...here, to, cause: outcome.cause });
  if (kind === "too-busy")
    throw new NodeError("MIGRATION_FAILED", {
      ...here,
      busyRemedy: tooBusyRemedy(outcome.busy, { domain, to }),
    });
  if (kind === "undecided") throw new NodeError("MIGRATION_UNDECIDED", there);
  if (kind === "unfinished") throw new NodeError("MIGRATION_UNFINISHED", there);
  throw new NodeError("MIGRATION_FAILED", kind === "ended" ? { ...here, isOff: true } : here);
}

/** Throws MIGRATION_TOO_LATE or MIGRATION_UNDECIDED if the handover came before the cancel. */
export function checkStayed(outcome: Outcome, { domain, to, isOff }: Names): void {
  const { kind } = outcome;
  if (kind === "completed" || kind === "unfinished") {
    throw new NodeError("MIGRATION_TOO_LATE", { domain, host: to });
  }
  if (kind === "undecided") {
    const there = { domain, host: to, reason: outcome.reason, ...(isOff && { isOff }) };
    throw new NodeError("MIGRATION_UNDECIDED", there);
  }
}
