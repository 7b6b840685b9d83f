/** The claims of one network: which host may send from which MAC address. */

import type { Claim } from "./orders.ts";

/** Maximum number of MAC addresses that one host may claim in a network. */
export const CLAIMS_MAX = 16_384;

/**
 * Tracks which host has claimed each MAC address. Among one VM's claims on an address, the highest generation wins. If
 * two different VMs share an address, both claims stay valid, and the VMs conflict as they would in any LAN.
 */
export class ClaimTable<Holder> {
  readonly #byHolder = new Map<Holder, Map<number, Claim>>();
  /** For each MAC address, the hosts with a valid claim on it. Precomputed, because every frame needs it. */
  readonly #valid = new Map<number, Holder[]>();

  /** Returns the holders of the valid claims on the address; undefined if no host has claimed it. */
  holdersOf(mac: number): readonly Holder[] | undefined {
    return this.#valid.get(mac);
  }

  claimOf(holder: Holder, mac: number): Claim | undefined {
    return this.#byHolder.get(holder)?.get(mac);
  }

  /** Returns the addresses that the holder has claimed, validly or not. */
  addressesOf(holder: Holder): number[] {
    return [...(this.#byHolder.get(holder)?.keys() ?? [])];
  }

  isValid(holder: Holder, mac: number): boolean {
    return this.#valid.get(mac)?.includes(holder) ?? false;
  }

  /** Adds a claim, or replaces the holder's claim on that address. Throws if the holder has too many. */
  add(holder: Holder, claim: Claim): void {
    const claims = this.#byHolder.get(holder) ?? new Map<number, Claim>();
    if (claims.size >= CLAIMS_MAX && !claims.has(claim.mac))
      throw new Error(`a host has claimed more than ${CLAIMS_MAX} MAC addresses`);
    this.#byHolder.set(holder, claims.set(claim.mac, claim));
    this.#decide(claim.mac);
  }

  remove(holder: Holder, mac: number): void {
    const claims = this.#byHolder.get(holder);
    if (claims === undefined || !claims.delete(mac)) return;
    if (claims.size === 0) this.#byHolder.delete(holder);
    this.#decide(mac);
  }

  #decide(mac: number): void {
    const all = [...this.#byHolder].flatMap(([holder, claims]) => {
      const claim = claims.get(mac);
      return claim === undefined ? [] : [{ holder, ...claim }];
    });
    const valid = all.filter(
      ({ domain, generation }) =>
        !all.some((other) => other.domain === domain && other.generation > generation),
    );
    if (valid.length === 0) this.#valid.delete(mac);
    else
      this.#valid.set(
        mac,
        valid.map(({ holder }) => holder),
      );
  }
}
