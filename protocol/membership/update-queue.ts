/**
 * The updates about members that wait to be gossiped. Updates that were sent least often go first. Each update is sent
 * `limit` times, as part of any message that has room for it. Only the newest update about each host is kept, so the
 * queue is never larger than the table of members.
 */

import type { HostId, Update } from "./messages.ts";
import { encodeUpdate } from "./wire.ts";

type Entry = { readonly update: Update; transmits: number };

export class UpdateQueue {
  /** The waiting updates, indexed by how often they were sent. Each map has the oldest first. */
  readonly #tiers: Map<HostId, Entry>[] = [];
  readonly #entries = new Map<HostId, Entry>();

  get size(): number {
    return this.#entries.size;
  }

  has(update: Update): boolean {
    return this.#entries.get(update.record.host)?.update === update;
  }

  /** Adds an update, in place of a waiting one about the same host. */
  add(update: Update): void {
    const { host } = update.record;
    this.delete(host);
    const entry = { update, transmits: 0 };
    this.#entries.set(host, entry);
    this.#tier(0).set(host, entry);
  }

  delete(host: HostId): void {
    const entry = this.#entries.get(host);
    if (entry === undefined) return;
    this.#entries.delete(host);
    this.#tiers[entry.transmits]!.delete(host);
  }

  /**
   * Returns updates that fit into `sizeMax` bytes, and counts each as sent once more. An update that was sent `limit`
   * times is removed.
   */
  take({ sizeMax, limit }: { sizeMax: number; limit: number }): Update[] {
    if (this.#entries.size === 0) return [];
    const taken: Entry[] = [];
    let size = 0;
    for (const tier of this.#tiers) {
      for (const entry of tier.values()) {
        const bytes = encodeUpdate(entry.update).length;
        if (size + bytes > sizeMax) return this.#told(taken, limit);
        size += bytes;
        taken.push(entry);
      }
    }
    return this.#told(taken, limit);
  }

  #told(taken: readonly Entry[], limit: number): Update[] {
    for (const entry of taken) {
      const { host } = entry.update.record;
      this.#tiers[entry.transmits]!.delete(host);
      entry.transmits += 1;
      if (entry.transmits >= limit) this.#entries.delete(host);
      else this.#tier(entry.transmits).set(host, entry);
    }
    return taken.map(({ update }) => update);
  }

  #tier(transmits: number): Map<HostId, Entry> {
    while (this.#tiers.length <= transmits) this.#tiers.push(new Map());
    return this.#tiers[transmits]!;
  }
}

/** Returns how often each host has to send an update so that, with high probability, all `hosts` receive it. */
export function retransmitLimit(retransmitMult: number, hosts: number): number {
  return retransmitMult * Math.ceil(Math.log10(hosts + 1));
}
