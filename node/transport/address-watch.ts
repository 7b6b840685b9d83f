/**
 * Follows the addresses of this host while it runs: DHCP, a VPN or an administrator may change them.
 *
 * A connection from an address that is gone can carry nothing any more, but the system would keep it for minutes.
 * So it is ended here, and its users connect again from an address that exists.
 */

import { presentAddresses } from "./own-addresses.ts";

const POLL_EVERY_MS = 2_000;
/** Delay before a lost address is checked again: it may come back at once, as when DHCP renews it. */
const POLL_AGAIN_MS = 500;

/** The part of a connection that this file uses. */
type Endable = { readonly localIp: string | undefined; abort(error: Error): void };

export type AddressWatchDeps = {
  /** Returns the multiaddrs at which other hosts can dial this one. */
  addresses(): readonly string[];
  connections(): Iterable<Endable>;
  /** Called with the new addresses after a change. */
  onChange(addresses: readonly string[]): void;
  /** Returns the IP addresses of this host's interfaces. */
  present?(): ReadonlySet<string>;
};

export class AddressWatch {
  readonly #deps: AddressWatchDeps;
  #told = "";
  #present: ReadonlySet<string> = new Set();
  /** The addresses that disappeared between the last two checks. */
  #gone: ReadonlySet<string> = new Set();
  #timer: NodeJS.Timeout | undefined;
  #again: NodeJS.Timeout | undefined;

  constructor(deps: AddressWatchDeps) {
    this.#deps = deps;
  }

  start(): void {
    this.#told = this.#deps.addresses().join();
    this.#present = this.#look();
    this.#timer = setInterval(() => this.check(), POLL_EVERY_MS).unref();
  }

  stop(): void {
    clearInterval(this.#timer);
    clearTimeout(this.#again);
  }

  /** Compares the addresses with those of the last check. Aborts a connection if two checks in a row miss its address. */
  check(): void {
    const present = this.#look();
    const lost = [...this.#gone].filter((address) => !present.has(address));
    this.#gone = new Set([...this.#present].filter((address) => !present.has(address)));
    this.#present = present;
    clearTimeout(this.#again);
    if (this.#gone.size > 0) this.#again = setTimeout(() => this.check(), POLL_AGAIN_MS).unref();
    for (const connection of [...this.#deps.connections()]) {
      const { localIp } = connection;
      if (localIp === undefined || !lost.includes(localIp)) continue;
      connection.abort(new Error(`this host no longer has the address ${localIp}`));
    }
    const addresses = this.#deps.addresses();
    if (addresses.join() === this.#told) return;
    this.#told = addresses.join();
    this.#deps.onChange(addresses);
  }

  #look(): ReadonlySet<string> {
    return this.#deps.present?.() ?? presentAddresses();
  }
}
