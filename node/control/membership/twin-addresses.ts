/**
 * Remembers the addresses that each host's last two daemons have announced. If two machines run with one key, the user
 * can tell them apart by these addresses.
 */

import type { MemberRecord } from "../../../protocol/membership/messages.ts";

type Seen = { life: string; addresses: readonly string[] };

export class TwinAddresses {
  /** For each host, its two latest daemons, the newest first. */
  readonly #seen = new Map<string, readonly Seen[]>();

  /** Call this with each record about a member that another member sends. */
  note({ host, life, addresses }: MemberRecord): void {
    const others = (this.#seen.get(host) ?? []).filter((each) => each.life !== life);
    this.#seen.set(host, [{ life, addresses }, ...others].slice(0, 2));
  }

  forget(host: string): void {
    this.#seen.delete(host);
  }

  /**
   * Returns the first address of each of the two daemons with this host id. If this daemon is one, pass it as `own`.
   */
  of(host: string, own?: Seen): readonly string[] {
    const seen = (this.#seen.get(host) ?? []).filter((each) => each.life !== own?.life);
    return [...(own === undefined ? [] : [own]), ...seen]
      .slice(0, 2)
      .flatMap((each) => each.addresses[0] ?? []);
  }
}
