/**
 * Reaches hosts that cannot be dialled, for example behind a NAT: this host asks them to dial it, and dials other
 * hosts when they ask.
 *
 *    for a connection that carries disk and memory data; the two hosts have a control connection already:
 *    asker ── "X, dial asker" ──▶ X
 *
 *    for a control connection; a third member, which is connected with both, forwards the request:
 *    asker ── "X, dial asker" ──▶ a member ── the same ──▶ X
 *
 * A request names only the host to dial. This host uses the addresses that it knows for that member, so a request
 * cannot make it dial elsewhere. A host can only ask others to dial itself, not a third host. A request is forwarded
 * only once.
 */

import { HOSTS_PROTOCOL } from "../../../protocol/limits.ts";
import { NodeError } from "../../errors/errors.ts";
import { isPlaceholder } from "../../transport/dial-back.ts";
import type { DialBack, HostAnswers } from "./host-requests.ts";
import type { Links, Summon } from "./links.ts";
import type { Peers } from "./peers.ts";

export type DialBackDeps = {
  self: string;
  peers: Pick<Peers, "askToDial" | "dataAddressOf" | "nameOf">;
  links: Links;
  /** Hosts that are alive. */
  active(): readonly string[];
  /** Opens a data connection to a host that requested a dial-back. `nonce` identifies that host's request. */
  dialBulk(address: string, nonce: string): Promise<void>;
};

/** Maximum number of members that are asked to forward one request, one after the other. */
const RELAYS_MAX = 4;
const ASK_TIMEOUT_MS = 10_000;
const PING_TIMEOUT_MS = 1_000;
/** Maximum number of concurrent dial-backs to one host. */
const DIALS_PER_HOST_MAX = 4;

export class HostDialBack {
  readonly #deps: DialBackDeps;
  readonly #running = new Map<string, number>();

  constructor(deps: DialBackDeps) {
    this.#deps = deps;
  }

  /**
   * Makes `host` open a control connection to this host. The two are not connected yet, so this host asks another
   * member to forward the request.
   */
  readonly summon: Summon = async (host, signal) => {
    const { self, peers, links, active } = this.#deps;
    const relays = active().filter((each) => each !== host && links.addressesOf(each).length > 0);
    const some = relays.sort(() => Math.random() - 0.5).slice(0, RELAYS_MAX);
    await peers.askToDial({ from: host, to: self }, some, signal);
  };

  /** Asks `host` to open a data connection to this host. It presents `nonce` there to identify this request. */
  async askForBulk(host: string, nonce: string): Promise<void> {
    const { self, peers } = this.#deps;
    const request: DialBack = { from: host, to: self, data: { nonce } };
    await peers.askToDial(request, [host], AbortSignal.timeout(ASK_TIMEOUT_MS));
  }

  readonly answer: HostAnswers["dial-back"] = async (request, peer) => {
    const { self, peers, links } = this.#deps;
    const { from, to } = request;
    if (from !== self) {
      const isMeant = to === peer && request.data === undefined;
      const isConnected = links.existing(from, HOSTS_PROTOCOL) !== undefined;
      if (!isMeant || !isConnected) throw new Error(`no connection with ${peers.nameOf(from)} here`);
      return peers.askToDial(request, [from], AbortSignal.timeout(ASK_TIMEOUT_MS));
    }
    const running = this.#running.get(to) ?? 0;
    if (running >= DIALS_PER_HOST_MAX) throw new Error("that host is already trying to connect");
    this.#running.set(to, running + 1);
    try {
      await (request.data === undefined ? this.#dialControl(to) : this.#dialBulk(peer, request.data.nonce));
    } finally {
      const rest = (this.#running.get(to) ?? 1) - 1;
      if (rest > 0) this.#running.set(to, rest);
      else this.#running.delete(to);
    }
  };

  async #dialControl(to: string): Promise<void> {
    const { links, peers } = this.#deps;
    if (links.addressesOf(to).length === 0) throw neither(peers.nameOf(to));
    // The host `to` asks to be dialled because it has no connection with this host. If this host still sees an open
    // connection, `to` may have restarted since. So test the connection, and drop it if there is no answer.
    const existing = links.existing(to, HOSTS_PROTOCOL);
    await existing?.ping(AbortSignal.timeout(PING_TIMEOUT_MS)).catch(() => links.drop(to));
    await links.connect(to, HOSTS_PROTOCOL);
  }

  async #dialBulk(to: string, nonce: string): Promise<void> {
    const { peers, dialBulk } = this.#deps;
    // Leave out the placeholders, such as "ask the host to dial": then both hosts would only ask each other.
    const addresses = (await peers.dataAddressOf(to)).split(",").filter((each) => !isPlaceholder(each));
    if (addresses.length === 0) throw neither(peers.nameOf(to));
    await dialBulk(addresses.join(","), nonce);
  }
}

function neither(host: string): NodeError {
  return new NodeError("PEER_UNREACHABLE", { host, reason: "neither of the two hosts announces an address" });
}
