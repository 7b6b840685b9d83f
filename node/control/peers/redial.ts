/**
 * Opens connections that gossip alone would not open: to the configured seeds, at the start and while no
 * member is reachable; to all members, if this host itself cannot be dialled; and to members found by mDNS.
 * `Links` limits how often each host is dialled.
 */

import { HOSTS_PROTOCOL } from "../../../protocol/limits.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";

export type RedialDeps = {
  network: Network;
  links: Links;
  isMember(host: string): boolean;
  /** Members that are alive. */
  active(): readonly string[];
  /** All members but this host. */
  members(): readonly string[];
  /** `isHidden`: other sites cannot dial this host. `hasMet`: the member needs hole punching or a relay. */
  reach?: { isHidden(): boolean; hasMet(host: string): boolean };
};

export type RedialOptions = {
  /**
   * The configured addresses at which this host looks for the cluster when it starts. Each address ends in the id of
   * its host.
   */
  seeds: readonly string[];
};

const REDIAL_EVERY_MS = 2_000;
/** Maximum number of hosts dialled at a time, also in a cluster of a thousand. */
const AT_ONCE = 4;

export class Redial {
  readonly #deps: RedialDeps;
  readonly #seeds: readonly string[];
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: RedialDeps, { seeds }: RedialOptions) {
    this.#deps = deps;
    for (const seed of seeds) deps.links.hint(hostOf(seed), [seed]);
    this.#seeds = [...new Set(seeds.map(hostOf))];
  }

  /**
   * Starts to open the connections that gossip alone would not open. Call it when the network listens and the member
   * list was read.
   */
  start(): void {
    this.#dial(this.#seeds.slice(0, AT_ONCE));
    this.#timer = setInterval(() => this.#round(), REDIAL_EVERY_MS);
    this.#timer.unref();
  }

  stop(): void {
    clearInterval(this.#timer);
  }

  /** Called when mDNS reports a host. The handshake then proves which host it is. */
  found(host: string, addresses: readonly string[]): void {
    const { links, isMember } = this.#deps;
    if (!isMember(host)) return;
    links.hint(
      host,
      addresses.map((address) => (address.includes("/p2p/") ? address : `${address}/p2p/${host}`)),
    );
    this.#dial([host]);
  }

  #round(): void {
    const { active, members, network, reach } = this.#deps;
    if (this.#isAlone()) this.#dial(some([...this.#seeds, ...members()]));
    // Other hosts cannot dial a host behind a NAT, so it has to dial all of them. That includes the dead ones that it
    // could dial: such a member may be a relay, and cannot tell this host that it is back.
    else if (reach?.isHidden())
      this.#dial([...some(active()), ...some(members().filter((host) => !reach.hasMet(host)))]);
    else if (network.addresses().length === 0) this.#dial(active());
  }

  #isAlone(): boolean {
    const { network, isMember } = this.#deps;
    return !network.connections().some(({ peer }) => isMember(peer));
  }

  #dial(hosts: readonly string[]): void {
    const { network, links, isMember } = this.#deps;
    const due = [...new Set(hosts)].filter(
      (host) =>
        host !== network.self &&
        isMember(host) &&
        links.existing(host, HOSTS_PROTOCOL) === undefined &&
        links.addressesOf(host).length > 0 &&
        links.isDue(host),
    );
    // Ignore a failed dial: this function is called again regularly, and `Links` decides when the host is due.
    for (const host of due.slice(0, AT_ONCE)) links.connect(host, HOSTS_PROTOCOL).catch(() => undefined);
  }
}

function some(hosts: readonly string[]): string[] {
  return [...new Set(hosts)].sort(() => Math.random() - 0.5);
}

function hostOf(address: string): string {
  return address.slice(address.lastIndexOf("/") + 1);
}
