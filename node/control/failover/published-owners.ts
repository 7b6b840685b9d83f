/** Says which host has a VM according to the cluster's placement records, and whether that can be relied on. */

import type { Published } from "../../../protocol/failover/trust.ts";
import type { HostPlacements } from "../placement/host-placements.ts";

/**
 * An owner disputes a false claim to its VM after 3 s (`disputes.ts`). The remaining time lets gossip spread the
 * dispute.
 */
export const OBJECTION_MS = 5_000;

export class PublishedOwners {
  readonly #placements: Pick<HostPlacements, "view">;
  readonly #nowMs: () => number;
  /** For each VM whose record has changed since the daemon started: its host, and since when that host has had it. */
  readonly #seen = new Map<string, { host: string; sinceMs: number }>();

  constructor(placements: Pick<HostPlacements, "view" | "onChange">, nowMs: () => number) {
    this.#placements = placements;
    this.#nowMs = nowMs;
    placements.onChange((domain) => {
      const host = placements.view(domain)?.claim.host;
      if (host === undefined) this.#seen.delete(domain);
      else if (host !== this.#seen.get(domain)?.host) this.#seen.set(domain, { host, sinceMs: nowMs() });
    });
  }

  of(domain: string): Published | undefined {
    const view = this.#placements.view(domain);
    if (view === undefined) return undefined;
    const { host, generation, replicas } = view.claim;
    const seenMs = this.#nowMs() - (this.#seen.get(domain)?.sinceMs ?? -Infinity);
    // Trust generation 1 at once: it cannot have replaced another host's record, so a rival's would still be listed.
    const isUndisputed = view.others.length === 0 && (generation === 1 || seenMs >= OBJECTION_MS);
    return { host, replicas: replicas.map((replica) => replica.host), isUndisputed };
  }
}
