/**
 * Handles guests that a migration had frozen when this process started. If the migration simply went on, it could let
 * the guest run here. But another host may have adopted the VM while this host was down. So this host first asks the
 * other hosts (OWNERSHIP.md §15.7).
 */

import { setTimeout as pause } from "node:timers/promises";
import type { JournalEntry } from "../../../storage/metadata/journal-records.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";

export type ThawDeps = DataDeps<"self" | "metadata" | "log"> & {
  domains: HostDomains;
  /** Asks the other hosts whether the VM may run here. Rejects while one of them may own it. */
  mayRun(domain: string): Promise<unknown>;
};

const ASK_AGAIN_MS = 10_000;

export async function wouldThaw(
  { domain, record: { phase } }: JournalEntry,
  { metadata, domains, self }: ThawDeps,
): Promise<boolean> {
  if (phase !== "begun" && phase !== "owner") return false;
  const known = await metadata.domains.get(domain);
  if (known?.owner !== self) return false;
  const { state } = await domains.hypervisor(known.hypervisor).status(domain);
  return state === "suspended" || state === "incoming";
}

/**
 * Resolves when no other host can own the VM, or when this host has given it up. In the second case the VM still does
 * not run here, because the journal prevents it.
 */
export async function untilMayRun(
  domain: string,
  { mayRun, log }: Pick<ThawDeps, "mayRun" | "log">,
  { askAgainMs = ASK_AGAIN_MS } = {},
): Promise<void> {
  for (;;) {
    try {
      await mayRun(domain);
      return;
    } catch (error) {
      log.warn("a frozen VM stays frozen while another host may own it", { domain, error });
      await pause(askAgainMs, undefined, { ref: false });
    }
  }
}
