/**
 * Keeps one control connection with each host, for everything but disk and memory data; it does not matter
 * which host dialled.
 *
 * A connection is made when this host has something to send, and again after it was lost. Only one dial per host runs
 * at a time, with a growing back-off while the host does not answer. A host without any address is "summoned": a member
 * that is connected to it asks it to dial this host. Hosts that cannot dial each other meet at a relay (`reach/`).
 */

import { backOffMs } from "../../../protocol/back-off.ts";
import { HOSTS_PROTOCOL } from "../../../protocol/limits.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { Clock } from "../../system/clock.ts";
import { AddressMemory } from "../../transport/address-memory.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Connection } from "../../transport/network.ts";
import { ipOf } from "../../transport/own-addresses.ts";

export type LinkOptions = {
  /** How long one address may take to answer. */
  dialTimeoutMs: number;
};

const RETRY_MIN_MS = 400;
const RETRY_MAX_MS = 8_000;
/**
 * Maximum number of addresses of one host that are kept from the configuration and from mDNS, beside those that the
 * host itself announces.
 */
const HINTS_MAX = 8;

/**
 * Asks a member that is connected with `host` to make `host` dial this one. Rejects when no member could ask
 * it.
 */
export type Summon = (host: string, signal: AbortSignal) => Promise<void>;

/**
 * Whether a data connection needs a rendezvous at a relay (a "meeting"). `last`: only if dialling fails. `unknown`: not
 * known until the first control connection.
 */
export type MeetingNeed = "always" | "last" | "unknown" | "never";

/** Ways to reach a host that cannot be dialled: hole punching and relays. */
export type Detours = {
  /** Connects by `dialDirectly`, or else by hole punching or through a relay. */
  reach(host: string): Promise<Connection>;
  needOf(host: string): MeetingNeed;
};

type Link = {
  addresses: readonly string[];
  /**
   * Addresses from the configuration or from mDNS. They are tried after those that the host itself announces.
   */
  hints: readonly string[];
  dialling: Promise<Connection> | undefined;
  /** How many dials have failed since the last successful one. */
  failures: number;
  retryAtMs: number;
};

export class Links {
  readonly #network: KeyedNetwork;
  readonly #clock: Clock;
  readonly #options: LinkOptions;
  readonly #memory: AddressMemory;
  readonly #links = new Map<string, Link>();
  /** Connections that this host does not use any more; they may still be open. */
  readonly #dropped = new WeakSet<Connection>();
  /** For each host that was asked to dial this one: the function to call when its connection arrives. */
  readonly #arrivals = new Map<string, (connection: Connection) => void>();
  #summon: Summon | undefined;
  #detours: Detours | undefined;

  constructor({ network, clock }: { network: KeyedNetwork; clock: Clock }, options: LinkOptions) {
    this.#network = network;
    this.#clock = clock;
    this.#options = options;
    this.#memory = new AddressMemory(() => clock.nowMs());
    network.onConnection((connection) => {
      const { peer, direction } = connection;
      if (direction === "outbound") return;
      // The peer dialled this host, so it is alive. Forget earlier failed dials to it: the next one will most
      // likely succeed.
      const link = this.#links.get(peer);
      if (link !== undefined) this.#reset(link);
      this.#arrivals.get(peer)?.(connection);
    });
  }

  summonBy(summon: Summon): void {
    this.#summon = summon;
  }

  detourBy(detours: Detours): void {
    this.#detours = detours;
  }

  meetingNeedOf(host: string): MeetingNeed {
    return this.#detours?.needOf(host) ?? "never";
  }

  /**
   * Sets the addresses that the host itself announces, best first, each with the host's id. `hint` may add
   * others at any time.
   */
  setAddresses(host: string, addresses: readonly string[]): void {
    const link = this.#linkOf(host);
    if (link.addresses.join() !== addresses.join()) this.#reset(link);
    link.addresses = addresses;
  }

  addressesOf(host: string): readonly string[] {
    const { addresses = [], hints = [] } = this.#links.get(host) ?? {};
    return [...new Set([...addresses, ...hints])];
  }

  /** Adds addresses for the host from another source: the configuration or the local network. */
  hint(host: string, addresses: readonly string[]): void {
    const link = this.#linkOf(host);
    if (addresses.every((address) => link.hints.includes(address))) return;
    link.hints = [...new Set([...addresses, ...link.hints])].slice(0, HINTS_MAX);
    this.#reset(link);
  }

  /** Forgets a host that is no member any more. The network cuts its connections. */
  forget(host: string): void {
    this.#links.delete(host);
  }

  /**
   * Returns the newest open connection with the host that allows `protocol`. An older one may be broken: the other host
   * has died or lost its address, and this host has not noticed yet.
   */
  existing(host: string, protocol: string): Connection | undefined {
    return this.#usable(host, protocol).at(-1);
  }

  /** Returns the newest open connection to the member that is neither hole-punched nor relayed. */
  direct(host: string): Connection | undefined {
    return this.#usable(host, HOSTS_PROTOCOL).findLast(isDirect);
  }

  /** Like `direct`, but only a connection whose `remoteIp` this host can probably dial. */
  dialable(host: string): Connection | undefined {
    const isAnnounced = (ip: string | undefined): boolean => this.addressesOf(host).map(ipOf).includes(ip);
    return this.#usable(host, HOSTS_PROTOCOL).findLast(
      (each) =>
        isDirect(each) &&
        each.remoteIp !== undefined &&
        (each.direction === "outbound" || isAnnounced(each.remoteIp)),
    );
  }

  /**
   * Whether the host has dialled this one from an address that it does not announce, as from behind a NAT. It can
   * probably not be dialled then.
   */
  isHidden(host: string): boolean {
    const connections = this.#network.connections().filter((each) => each.peer === host && isDirect(each));
    const announced = this.addressesOf(host).map(ipOf);
    return (
      connections.length > 0 &&
      connections.every(
        ({ direction, remoteIp }) =>
          direction === "inbound" && remoteIp !== undefined && !announced.includes(remoteIp),
      )
    );
  }

  /** False while this host waits before dialling a silent host again. */
  isDue(host: string): boolean {
    const link = this.#links.get(host);
    return link === undefined || link.dialling !== undefined || this.#clock.nowMs() >= link.retryAtMs;
  }

  /**
   * Returns the open connection with the host, or dials the host. It dials even during the pause after a
   * failed dial, so gossip checks `isDue` first. If no address works, rejects as `AddressMemory.dialAny` does.
   */
  async connect(host: string, protocol: string, signal?: AbortSignal): Promise<Connection> {
    const existing = this.existing(host, protocol);
    if (existing !== undefined) return existing;
    // Do not dial for a caller that has gone.
    signal?.throwIfAborted();
    return untilAborted(this.#dialling(host), signal);
  }

  /** Returns a test for stalled connections with the host: those that have received nothing since this call. */
  watch(host: string): (connection: Connection) => boolean {
    const own = this.#network.connections().filter(({ peer }) => peer === host);
    const received = new Map(own.map((connection) => [connection, connection.bytesReceived()]));
    return (connection) => received.get(connection) === connection.bytesReceived();
  }

  /**
   * Dials the host if it has no connection, or only stalled ones. If that works, cuts those that are still stalled.
   * Returns whether the host has a connection that works.
   */
  async revive(host: string, isStalled: (connection: Connection) => boolean): Promise<boolean> {
    const open = (): Connection[] =>
      this.#network.connections().filter((each) => each.peer === host && !this.#dropped.has(each));
    if (open().every(isStalled)) await this.#dialling(host).catch(() => undefined);
    if (open().every(isStalled)) return false;
    for (const connection of open().filter(isStalled)) this.#cut(connection);
    return true;
  }

  /** Cuts the connections with a dead host. A connection that hangs would hide that the host is back. */
  drop(host: string): void {
    for (const connection of this.#network.connections()) if (connection.peer === host) this.#cut(connection);
  }

  /** Dials the host's addresses. If it has none, asks it through another member to dial back. */
  dialDirectly(host: string): Promise<Connection> {
    const { dialTimeoutMs: timeoutMs } = this.#options;
    const addresses = this.addressesOf(host);
    if (addresses.length === 0) return this.#arrival(host, AbortSignal.timeout(2 * timeoutMs));
    const dial = (address: string, signal?: AbortSignal): Promise<Connection> =>
      this.#network.dial(address, signal);
    return this.#memory.dialAny(addresses, dial, { timeoutMs });
  }

  #usable(host: string, protocol: string): Connection[] {
    return this.#network
      .connections()
      .filter(
        (connection) =>
          connection.peer === host &&
          !this.#dropped.has(connection) &&
          (this.#network.keyOf(connection)?.allows(protocol) ?? true),
      );
  }

  #cut(connection: Connection): void {
    this.#dropped.add(connection);
    void connection.close().catch(() => undefined);
  }

  #dialling(host: string): Promise<Connection> {
    const link = this.#linkOf(host);
    link.dialling ??= this.#dial(host, link).finally(() => {
      link.dialling = undefined;
    });
    return link.dialling;
  }

  async #dial(host: string, link: Link): Promise<Connection> {
    try {
      const connection = await (this.#detours?.reach(host) ?? this.dialDirectly(host));
      this.#reset(link);
      return connection;
    } catch (error) {
      link.failures += 1;
      const delayMs = backOffMs(link.failures - 1, { firstMs: RETRY_MIN_MS, maxMs: RETRY_MAX_MS });
      // Add a random part to the wait, so that not all hosts dial at the same moment after a power cut.
      link.retryAtMs = this.#clock.nowMs() + delayMs * (0.5 + Math.random());
      throw error;
    }
  }

  async #arrival(host: string, signal: AbortSignal): Promise<Connection> {
    if (this.#summon === undefined) throw new Error("no address is known for that host");
    const arrival = Promise.withResolvers<Connection>();
    const onAbort = (): void =>
      arrival.reject(new Error("that host announces no address, and has not connected to this host"));
    signal.addEventListener("abort", onAbort, { once: true });
    this.#arrivals.set(host, arrival.resolve);
    this.#summon(host, signal).catch(arrival.reject);
    try {
      return await arrival.promise;
    } finally {
      this.#arrivals.delete(host);
      signal.removeEventListener("abort", onAbort);
    }
  }

  #linkOf(host: string): Link {
    const known = this.#links.get(host);
    if (known !== undefined) return known;
    const link: Link = { addresses: [], hints: [], dialling: undefined, failures: 0, retryAtMs: 0 };
    this.#links.set(host, link);
    return link;
  }

  #reset(link: Link): void {
    link.failures = 0;
    link.retryAtMs = 0;
  }
}

export function isDirect({ way }: Connection): boolean {
  return way === undefined || way.kind === "direct";
}
