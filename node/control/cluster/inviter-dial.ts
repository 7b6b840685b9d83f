/**
 * Connects a joining host to its inviter. A token also names addresses that this host does not reach, such as those of
 * another site's LAN. So the attempts overlap, and the first connection wins.
 */

import { setTimeout } from "node:timers/promises";
import { NodeError } from "../../errors/errors.ts";
import type { Log } from "../../system/log.ts";
import { isRefusal } from "../../transport/address-memory.ts";
import { invitationAllows } from "../../transport/cluster-keys.ts";
import type { Identity } from "../../transport/identity.ts";
import { type KeyRing, keyIdOf } from "../../transport/key-ring.ts";
import { dialOnlyNetwork } from "../../transport/libp2p-network.ts";
import { seatAddress } from "../../transport/meeting/seat-address.ts";
import type { Connection, Network } from "../../transport/network.ts";
import type { Token } from "./token.ts";

/** Delay before the next address is dialled in parallel. A failed attempt skips the delay. */
const HEAD_START_MS = 500;

type Deps = { privateKey: Identity["privateKey"]; log: Log };

export class InviterDial {
  readonly #token: Token;
  readonly #deps: Deps;
  readonly #networks: Network[] = [];
  readonly #attempts: Promise<Connection>[] = [];
  readonly #stopping = new AbortController();

  constructor(token: Token, deps: Deps) {
    this.#token = token;
    this.#deps = deps;
  }

  /**
   * Returns the first connection that succeeds. If all fail, rejects with the inviter's refusal, or else with the error
   * of the most promising address. Always call `stop` afterwards.
   */
  async connect(signal: AbortSignal): Promise<Connection> {
    const { inviter, addresses, relays = [] } = this.#token;
    const targets = [
      ...addresses.map((address) => `${address}/p2p/${inviter}`),
      ...relays.map((relay) => seatAddress(relay, this.#token)),
    ];
    if (targets.length === 0) {
      throw new NodeError("PEER_UNREACHABLE", { host: inviter, reason: "the token names no address" });
    }
    const bounded = AbortSignal.any([signal, this.#stopping.signal]);
    for (const target of targets) {
      const attempt = this.#dial(target, bounded);
      this.#attempts.push(attempt);
      const early = await Promise.race([
        Promise.any(this.#attempts).catch(() => undefined),
        attempt.catch(() => undefined),
        setTimeout(HEAD_START_MS, undefined, { ref: false }),
      ]);
      if (early !== undefined) return early;
    }
    return Promise.any(this.#attempts).catch(({ errors }: AggregateError) => {
      throw errors.find(isRefusal) ?? errors[relays.length > 0 ? addresses.length : 0];
    });
  }

  /** Ends all attempts and connections. */
  async stop(): Promise<void> {
    this.#stopping.abort(new Error("the attempt to join is already over"));
    await Promise.allSettled(this.#attempts);
    await Promise.all(this.#networks.map((network) => network.stop()));
  }

  /** Each attempt has a network of its own, because one network dials a host only once at a time. */
  async #dial(target: string, signal: AbortSignal): Promise<Connection> {
    const network = dialOnlyNetwork(this.#deps, invitationKey(this.#token));
    this.#networks.push(network);
    await network.start();
    return network.dial(target, signal);
  }
}

function invitationKey({ secret, inviter }: Token): KeyRing {
  const key = { id: keyIdOf(secret), secret, allows: invitationAllows };
  return {
    offer: (peer) => (peer === inviter ? [key] : []),
    find: () => undefined,
    refusal: (peer) => (peer === inviter ? undefined : "not the host that made the token"),
  };
}
