/**
 * Handles another host's claim to a VM that this host owns according to its journal. This host publishes a dispute, and
 * repeats it for as long as the claim stands.
 */

import type { Placement } from "../../../protocol/placement.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { Log } from "../../system/log.ts";

/**
 * How long this host waits before it contradicts another host that claims its VM. The VM may just have been handed
 * over, and this host's own journal may not say so yet.
 */
const DISPUTE_AFTER_MS = 3_000;
const DISPUTE_RENEW_MS = 10 * 60_000;

export type DisputesDeps = {
  self: string;
  metadata: Pick<Metadata, "domains">;
  log: Log;
  /**
   * Returns the hosts' claims to a VM, the one with the highest generation first. (A VM's generation grows by one with
   * each migration.)
   */
  claims(domain: string): readonly Placement[];
  /** Runs `work` after the updates of this host's records that have already begun. */
  afterUpdates(work: () => Promise<void>): Promise<void>;
  /** Publishes this host's record of the VM again. The record says which claim of another host it disputes. */
  renew(domain: string): Promise<void>;
};

export class Disputes {
  readonly #deps: DisputesDeps;
  readonly #timers = new Map<string, NodeJS.Timeout>();
  #isStopped = false;

  constructor(deps: DisputesDeps) {
    this.#deps = deps;
  }

  /** True while this host disputes another host's claim to the VM, or waits a moment before it does so. */
  has(domain: string): boolean {
    return this.#timers.has(domain);
  }

  /**
   * Call this when another host says that it owns the VM. `generation` is the generation that it claims, a number that
   * grows with each move of the VM.
   */
  claimed(domain: string, generation: number): void {
    if (!this.has(domain)) this.#lookLater(domain, generation, DISPUTE_AFTER_MS);
  }

  stop(): void {
    this.#isStopped = true;
    for (const timer of this.#timers.values()) clearTimeout(timer);
  }

  #lookLater(domain: string, generation: number, afterMs: number): void {
    const { afterUpdates, log } = this.#deps;
    const timer = setTimeout(() => {
      void afterUpdates(() => this.#look(domain)).catch((error: unknown) =>
        log.error("placement", { domain, generation, error }),
      );
    }, afterMs);
    timer.unref();
    this.#timers.set(domain, timer);
  }

  async #look(domain: string): Promise<void> {
    const { metadata, self, log, claims, renew } = this.#deps;
    this.#timers.delete(domain);
    const record = await metadata.domains.get(domain);
    const [top] = claims(domain);
    if (this.#isStopped || record?.owner !== self || top === undefined) return;
    if (top.host === self || top.generation <= record.generation) return;
    log.error("another host claims a VM of this one", {
      domain,
      by: top.host,
      generation: { theirs: top.generation, ours: record.generation },
    });
    this.#lookLater(domain, top.generation, DISPUTE_RENEW_MS);
    await renew(domain);
  }
}
