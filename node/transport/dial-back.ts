/**
 * A network that also reaches hosts that cannot be dialled: it asks them to dial this host.
 *
 *    this host                         the other one, behind a NAT
 *      │ over the control connection: dial me, nonce   │
 *      │ ────────────────────────────────────────────▶ │
 *      │ ◀──────────────────────── a new connection    │
 *      │ ◀──────────────────── DIAL_BACK, the nonce    │
 *
 * The result is like any connection that this host has dialled. The nonce is a random text. It tells which of several
 * requests the connection answers. A connection is cut if its peer presents a nonce that this host did not give to
 * it.
 */

import { randomBytes } from "node:crypto";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../protocol/errors.ts";
import { AddressMemory } from "./address-memory.ts";
import { NetworkError } from "./errors.ts";
import type { Channel, ChannelHandler, Connection, HostId, Network } from "./network.ts";

export const DIAL_BACK_PROTOCOL = "/sojourn/dial-back/1.0.0";

const AT_RELAY = "/meeting/p2p/";
const NONCE_SIZE = 16;
export const NONCE_LENGTH = 2 * NONCE_SIZE;
const DIAL_BACK_TIMEOUT_MS = 15_000;
const SAY_TIMEOUT_MS = 5_000;
const ASK_WAY_EVERY_MS = 500;

/** Returns a placeholder address for a host that announces no address. */
export function nowhere(host: HostId): string {
  return `/p2p/${host}`;
}

/** Returns a placeholder address that means "reach this host through a relay". */
export function atRelay(host: HostId): string {
  return `${AT_RELAY}${host}`;
}

/** Whether the address is from `nowhere` or `atRelay`. */
export function isPlaceholder(address: string): boolean {
  return address.startsWith("/p2p/") || address.startsWith(AT_RELAY);
}

export type DialBackDeps = {
  network: Network;
  /**
   * Asks `host` to dial this host and to present `nonce`, a random text, there. Rejects when the request is refused.
   */
  ask(host: HostId, nonce: string): Promise<void>;
  /** Connects to `host` with a relay's help: by hole punching, or relayed. */
  meet?(host: HostId, signal: AbortSignal | undefined): Promise<Connection>;
  /** Returns a placeholder address if the control connection shows that `host` cannot be dialled. */
  wayTo?(host: HostId): Promise<string | undefined>;
};

export class DialBackNetwork implements Network {
  readonly #network: Network;
  readonly #ask: DialBackDeps["ask"];
  readonly #meet: DialBackDeps["meet"];
  readonly #wayTo: DialBackDeps["wayTo"];
  readonly #memory = new AddressMemory();
  /** Callbacks for the expected dial-back connections, by peer and nonce. */
  readonly #expected = new Map<string, (connection: Connection) => void>();

  constructor({ network, ask, meet, wayTo }: DialBackDeps) {
    this.#network = network;
    this.#ask = ask;
    this.#meet = meet;
    this.#wayTo = wayTo;
  }

  get self(): HostId {
    return this.#network.self;
  }

  addresses(): readonly string[] {
    return this.#network.addresses();
  }

  connections(): readonly Connection[] {
    return this.#network.connections();
  }

  handle(protocol: string, handler: ChannelHandler): Promise<void> {
    return this.#network.handle(protocol, handler);
  }

  async start(): Promise<void> {
    await this.#network.handle(DIAL_BACK_PROTOCOL, (channel, connection) =>
      this.#accept(channel, connection),
    );
    await this.#network.start();
  }

  stop(): Promise<void> {
    return this.#network.stop();
  }

  /**
   * Connects to a host. `address` may be several addresses, separated by commas, best first. A relay is always tried
   * last, even if the direct addresses have failed lately.
   */
  async dial(address: string, signal?: AbortSignal): Promise<Connection> {
    const all = address.split(",");
    const host = all.find((each) => each.startsWith(AT_RELAY))?.slice(AT_RELAY.length);
    const others = all.filter((each) => !each.startsWith(AT_RELAY));
    if (host === undefined)
      return this.#memory.dialAny(others, (each) => this.#dialOne(each, signal), { signal });
    if (others.length === 0) return this.#met(host, signal);
    const dialOne = (each: string): Promise<Connection> =>
      isPlaceholder(each) ? this.#dialOne(each, signal) : this.#dialDoubting(each, host, signal);
    return this.#memory.dialAny(others, dialOne, { signal }).catch((error: unknown) => {
      signal?.throwIfAborted();
      // If the relay fails too, report the dial's error: by the control connection, the dial should have worked.
      return this.#met(host, signal).catch(() => Promise.reject(signal?.reason ?? error));
    });
  }

  /**
   * Answers another host's request to be dialled: dials that host and presents the nonce, the random text from the
   * request. The peer then uses the connection as if it had dialled.
   */
  async dialBack(address: string, nonce: string): Promise<void> {
    const signal = AbortSignal.timeout(DIAL_BACK_TIMEOUT_MS);
    const connection = await this.dial(address, signal);
    try {
      const channel = await connection.open(DIAL_BACK_PROTOCOL, signal);
      await channel.send(Buffer.from(nonce), signal);
      await channel.close(signal);
    } catch (error) {
      await connection.close();
      throw error;
    }
  }

  #dialOne(address: string, signal: AbortSignal | undefined): Promise<Connection> {
    if (address.startsWith(AT_RELAY)) return this.#met(address.slice(AT_RELAY.length), signal);
    const host = /^\/p2p\/([^/]+)$/.exec(address)?.[1];
    return host === undefined ? this.#network.dial(address, signal) : this.#await(host, signal);
  }

  /**
   * Dials an address that may be behind a NAT, where the dial would time out. If a new control connection reveals a
   * better route meanwhile, as after the daemon's start, tries that route too.
   */
  async #dialDoubting(address: string, host: HostId, signal: AbortSignal | undefined): Promise<Connection> {
    const done = new AbortController();
    const bounded = signal === undefined ? done.signal : AbortSignal.any([signal, done.signal]);
    const byBetterWay = async (): Promise<Connection> => {
      for (;;) {
        await pause(ASK_WAY_EVERY_MS, undefined, { signal: bounded });
        const placeholder = await this.#wayTo?.(host);
        if (placeholder !== undefined) return this.#dialOne(placeholder, bounded);
      }
    };
    const [dialling, better] = [this.#network.dial(address, bounded), byBetterWay()];
    let first: Connection | undefined;
    try {
      first = await Promise.race([dialling, better.catch(() => dialling)]);
      return first;
    } finally {
      done.abort(new Error("the connection attempt is already over"));
      for (const each of [dialling, better])
        each
          .then((connection) => (connection === first ? undefined : connection.close()))
          .catch(() => undefined);
    }
  }

  async #met(host: HostId, signal: AbortSignal | undefined): Promise<Connection> {
    try {
      if (this.#meet === undefined)
        throw new Error("relays and hole punching are not available for this connection");
      return await this.#meet(host, signal);
    } catch (cause) {
      if (signal?.aborted) throw signal.reason;
      const reason = messageOf(cause);
      throw new NetworkError({ code: "NETWORK_UNREACHABLE", address: nowhere(host), reason }, { cause });
    }
  }

  async #await(host: HostId, signal: AbortSignal | undefined): Promise<Connection> {
    const nonce = randomBytes(NONCE_SIZE).toString("hex");
    const timeout = AbortSignal.timeout(DIAL_BACK_TIMEOUT_MS);
    const bounded = signal === undefined ? timeout : AbortSignal.any([signal, timeout]);
    const arrival = Promise.withResolvers<Connection>();
    const onAbort = (): void => arrival.reject(bounded.reason);
    bounded.addEventListener("abort", onAbort, { once: true });
    this.#expected.set(keyOf(host, nonce), arrival.resolve);
    this.#ask(host, nonce).catch(arrival.reject);
    try {
      return await arrival.promise;
    } catch (cause) {
      const reason = `it has no address, and did not connect to this host when asked: ${messageOf(cause)}`;
      throw new NetworkError({ code: "NETWORK_UNREACHABLE", address: nowhere(host), reason }, { cause });
    } finally {
      bounded.removeEventListener("abort", onAbort);
      this.#expected.delete(keyOf(host, nonce));
    }
  }

  async #accept(channel: Channel, connection: Connection): Promise<void> {
    const nonce = await firstFrame(channel);
    const expected = this.#expected.get(keyOf(channel.peer, nonce));
    if (expected === undefined) {
      await connection.close();
      throw new Error("a host connected back although this host had not asked it to");
    }
    await channel.close(AbortSignal.timeout(SAY_TIMEOUT_MS));
    expected(connection);
  }
}

async function firstFrame(channel: Channel): Promise<string> {
  for await (const frame of channel.frames(AbortSignal.timeout(SAY_TIMEOUT_MS))) {
    return Buffer.from(frame.subarray(0, NONCE_LENGTH)).toString();
  }
  return "";
}

function keyOf(host: HostId, nonce: string): string {
  return `${host} ${nonce}`;
}
