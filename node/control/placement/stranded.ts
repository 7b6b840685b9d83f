/**
 * Keeps former members' last placement records for VMs that no other host claims, so that users can see where those VMs
 * were. These records do not count as claims, and are not sent to other hosts.
 */

import { lineageOf } from "../../../protocol/lineage.ts";
import type { Placement } from "../../../protocol/placement.ts";

/** A record is kept for 30 days after its host signed it. */
const KEPT_MS = 30 * 24 * 60 * 60_000;

export class StrandedPlacements {
  readonly #claims = new Map<string, Placement>();

  /**
   * Keeps a former member's last record of a VM. If two former members said that they own the VM, keeps the record with
   * the higher generation, a number that grows with each move.
   */
  add(placement: Placement): void {
    const known = this.#claims.get(placement.domain);
    if (known === undefined || known.generation < placement.generation) {
      this.#claims.set(placement.domain, placement);
    }
  }

  get(domain: string): Placement | undefined {
    return this.#claims.get(domain);
  }

  domains(): IterableIterator<string> {
    return this.#claims.keys();
  }

  /** Removes and returns the record kept for the VM. Call it when a member claims the VM. */
  take(domain: string): Placement | undefined {
    const claim = this.#claims.get(domain);
    this.#claims.delete(domain);
    return claim;
  }

  /** Removes and returns the records of VMs that a restore has replaced with one of the VMs in `claimed`. */
  takeReplaced(claimed: Iterable<string>): readonly Placement[] {
    if (this.#claims.size === 0) return [];
    const lineages = new Set([...claimed].map(lineageOf));
    const replaced = [...this.#claims.values()].filter(({ domain }) => lineages.has(lineageOf(domain)));
    for (const { domain } of replaced) this.#claims.delete(domain);
    return replaced;
  }

  sweep(nowMs: number): readonly Placement[] {
    const old = [...this.#claims.values()].filter(({ timeMs }) => nowMs - timeMs > KEPT_MS);
    for (const { domain } of old) this.#claims.delete(domain);
    return old;
  }
}
