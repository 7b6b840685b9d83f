/**
 * Measures the disk write rate of a VM that has not migrated yet, by counting its written blocks twice. A block that is
 * rewritten between the two counts adds nothing, so the result may be too low.
 */

import type { Transfer } from "../../../storage/metadata/forecast-repository.ts";
import type { Clock } from "../../system/clock.ts";

/** The time between the two counts. */
const APART_MS = 10_000;
/** At most this many VMs are remembered. */
const DOMAINS_MAX = 1000;

export class WriteWatch {
  readonly #clock: Clock;
  readonly #pause: (ms: number) => Promise<unknown>;
  readonly #seen = new Map<string, Transfer>();
  readonly #watched = new Set<string>();

  constructor(clock: Clock, pause: (ms: number) => Promise<unknown>) {
    this.#clock = clock;
    this.#pause = pause;
  }

  /** The bytes that each VM wrote between the two measurements. */
  get seen(): ReadonlyMap<string, Transfer> {
    return this.#seen;
  }

  /** `writtenBytes` returns how much the VM has written so far. Never rejects. */
  async watch(domain: string, writtenBytes: () => Promise<number>): Promise<void> {
    if (this.#watched.has(domain)) return;
    this.#watched.add(domain);
    try {
      const [beganMs, before] = [this.#clock.nowMs(), await writtenBytes()];
      await this.#pause(APART_MS);
      const bytes = (await writtenBytes()) - before;
      // The number of written blocks has decreased. So the VM has migrated meanwhile, and the count has begun anew.
      if (bytes < 0) return;
      this.#seen.set(domain, { bytes, ms: this.#clock.nowMs() - beganMs });
      for (const oldest of this.#seen.keys()) {
        if (this.#seen.size <= DOMAINS_MAX) break;
        this.#seen.delete(oldest);
      }
    } catch {
      // `writtenBytes` has failed, because the VM has left this host or was shut down. Then nothing is learned.
    } finally {
      this.#watched.delete(domain);
    }
  }
}
