/** Keeps the hypervisors' measurements of their guests' memory for a while, because each one takes a second. */

import type { MemoryUse } from "../../hypervisors/hypervisor.ts";
import type { Clock } from "../../system/clock.ts";

export type MemorySample = MemoryUse & { atMs: number };

/** A guest is measured at most once in this time. */
const REUSED_MS = 30_000;
/** After this time, a measurement or a migration no longer shows what the guest does now. */
export const OUTDATED_MS: number = 15 * 60_000;

export class MemorySamples {
  readonly #clock: Clock;
  readonly #samples = new Map<string, MemorySample>();
  readonly #measuring = new Map<string, Promise<unknown>>();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Returns the samples that are not outdated, by the id of their VM. */
  recent(): ReadonlyMap<string, MemorySample> {
    for (const [id, { atMs }] of this.#samples)
      if (this.#clock.wallMs() - atMs > OUTDATED_MS) this.#samples.delete(id);
    return this.#samples;
  }

  async take(id: string, measure: () => Promise<MemoryUse>): Promise<void> {
    const atMs = this.#clock.wallMs();
    const last = this.#samples.get(id);
    if (last !== undefined && atMs - last.atMs < REUSED_MS) return;
    const measuring =
      this.#measuring.get(id) ??
      measure()
        .then((use) => this.#samples.set(id, { ...use, atMs }))
        .finally(() => this.#measuring.delete(id));
    this.#measuring.set(id, measuring);
    await measuring;
  }
}
