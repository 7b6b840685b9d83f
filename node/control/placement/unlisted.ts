/**
 * Counts the VMs that a host has, but of which this host has no placement record. Each host gossips its number of VMs
 * apart from their records, so the difference shows that a list is partial.
 */

import type { PlacementTable } from "../../../protocol/placement-table.ts";
import type { MemberView } from "../membership/host-membership.ts";

/** A host's number and its records travel separately. For this long after a change, they may differ a little. */
const SETTLE_MS = 15_000;
const UNSETTLED_MAX = 32;

export class Unlisted {
  readonly #table: Pick<PlacementTable, "shareOf">;
  readonly #nowMs: () => number;
  readonly #changedAtMs = new Map<string, number>();

  constructor(table: Pick<PlacementTable, "shareOf">, nowMs: () => number) {
    this.#table = table;
    this.#nowMs = nowMs;
  }

  /** Call this when the host's membership record has changed, or a VM has left the host. */
  changed(host: string): void {
    this.#changedAtMs.set(host, this.#nowMs());
  }

  of({ host, status, domainCount }: Pick<MemberView, "host" | "status" | "domainCount">): number {
    const { domains, isFull } = this.#table.shareOf(host);
    const missing = Math.max(0, domainCount - domains);
    if (isFull) return missing;
    // A lost host cannot lower its number when other hosts take its VMs over.
    if (status !== "alive") return 0;
    const isSettled = this.#nowMs() - (this.#changedAtMs.get(host) ?? -Infinity) >= SETTLE_MS;
    return isSettled || missing > UNSETTLED_MAX ? missing : 0;
  }
}
