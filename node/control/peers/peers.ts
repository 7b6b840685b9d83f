/**
 * The other members of the cluster: their names, their addresses, and a way to send them requests. Membership, not this
 * class, says which of them are alive.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { hostNameOrId } from "../../../protocol/names.ts";
import { namedHost } from "../../contract/named-host.ts";
import { NodeError } from "../../errors/errors.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import { atRelay, nowhere } from "../../transport/dial-back.ts";
import { ipOf, portOf } from "../../transport/own-addresses.ts";
import { BatchingAsker } from "./batching-asker.ts";
import { type DialBack, HostAsker, type HostFacts } from "./host-requests.ts";
import type { Links } from "./links.ts";

export type PeerView = {
  host: string;
  hostName: string;
  /** The addresses at which this host tries to reach the other host, best first. */
  addresses: readonly string[];
};

/** A member, as an entry of the cluster's member list. Its addresses do not contain its id. */
export type ListedMember = {
  host: string;
  name: string;
  addresses: { control: readonly string[]; data: readonly string[] };
};

type Peer = PeerView & {
  asker: HostAsker;
  /** The addresses at which the host takes disk and memory data, from the member list. */
  dataListed: readonly string[];
  facts: HostFacts | undefined;
  /** Whether the host has announced new addresses since `facts` was fetched. */
  hasMoved: boolean;
  askedAtMs: number;
  /** `listed`: the host's addresses in the member list. `told`: the addresses that the host itself gossips. */
  listed: readonly string[];
  told: readonly string[];
};

/** `refuse`: see `HostVersions.refuse`. */
type PeersDeps = { links: Links; clock: Clock; log: Log; refuse?(host: string): Promise<void> };

const ASK_TIMEOUT_MS = 5_000;
/**
 * How long a host's answer about itself, such as its addresses, counts as new. An older answer is still used,
 * and refreshed in the background.
 */
const FACTS_FRESH_MS = 5_000;

export class Peers {
  readonly #peers = new Map<string, Peer>();
  /**
   * The name of each host, by its id. Former members are included, because VMs and certificates (signed records of
   * their moves) still refer to them.
   */
  readonly #names = new Map<string, string>();
  readonly #links: Links;
  readonly #clock: Clock;
  readonly #log: Log;
  readonly #refuse: PeersDeps["refuse"];
  #onHosts: (hosts: readonly string[]) => void = () => {};

  constructor({ links, clock, log, refuse }: PeersDeps) {
    this.#refuse = refuse;
    this.#links = links;
    this.#clock = clock;
    this.#log = log;
  }

  /** Calls `listener` with the members' ids, now and after every change. */
  watchHosts(listener: (hosts: readonly string[]) => void): void {
    this.#onHosts = listener;
    listener([...this.#peers.keys()]);
  }

  /** Sets the cluster's members, without this host. `names` includes former members. */
  setMembers(
    members: readonly ListedMember[],
    { names = [] }: { names?: readonly { host: string; name: string }[] } = {},
  ): void {
    for (const { host, name } of names) this.#names.set(host, name);
    const listed = new Set(members.map(({ host }) => host));
    for (const peer of [...this.#peers.values()]) {
      if (listed.has(peer.host)) continue;
      this.#peers.delete(peer.host);
      this.#links.forget(peer.host);
    }
    for (const { host, name, addresses } of members) {
      const peer = this.#peers.get(host) ?? this.#add(host);
      peer.dataListed = addresses.data.map((data) => `${data}/p2p/${host}`);
      if (peer.told.length === 0) peer.hostName = hostNameOrId(host, name);
      peer.listed = addresses.control;
      this.#setAddresses(peer);
    }
    this.#onHosts([...this.#peers.keys()]);
  }

  /**
   * Stores the name and addresses that a host gossips about itself. They are signed, and newer than those in
   * the member list.
   */
  learn(host: string, { name, addresses }: { name: string; addresses: readonly string[] }): void {
    const peer = this.#peers.get(host);
    if (peer === undefined) return;
    peer.hostName = hostNameOrId(host, name);
    if (peer.told.join() !== addresses.join()) peer.hasMoved = peer.facts !== undefined;
    peer.told = addresses;
    this.#setAddresses(peer);
  }

  views(): readonly PeerView[] {
    return [...this.#peers.values()];
  }

  /** Finds another host by its name, its id or the beginning of its id. Throws HOST_UNKNOWN, HOST_AMBIGUOUS. */
  find(query: string): PeerView {
    return namedHost(this.views(), query);
  }

  nameOf(host: string): string {
    return this.#peers.get(host)?.hostName ?? this.#names.get(host) ?? host.slice(-8);
  }

  /** Whether this other host is a member of the cluster. */
  isMember(host: string): boolean {
    return this.#peers.has(host);
  }

  /**
   * The addresses at which the host takes disk and memory data, best first, separated by commas. A placeholder
   * (`nowhere`) stands for asking the host to dial this one, another (`atRelay`) for a meeting. Known addresses are
   * returned at once and refreshed in the background, unless the host has moved. Throws HOST_UNKNOWN.
   */
  async dataAddressOf(host: string): Promise<string> {
    const peer = this.#peers.get(host);
    if (peer === undefined) throw new NodeError("HOST_UNKNOWN", { query: host });
    if (peer.hasMoved || this.#clock.nowMs() - peer.askedAtMs > FACTS_FRESH_MS) {
      const asked = this.greet(host).catch((error: unknown) => {
        this.#log.debug("peer does not answer", { peer: host, reason: messageOf(error) });
      });
      if (peer.hasMoved || this.#links.meetingNeedOf(host) === "unknown") await asked;
    }
    const need = this.#links.meetingNeedOf(host);
    if (need === "always") return atRelay(host);
    const direct = waysToData(peer, { isHidden: this.#links.isHidden(host) });
    return [...direct, ...(need === "never" ? [] : [atRelay(host)])].join(",");
  }

  /**
   * Asks the host for the recovery points of its replica of the VM; undefined if it does not answer. Throws
   * HOST_UNKNOWN.
   */
  async pointsOf(host: string, domain: string): Promise<HeldPoints | undefined> {
    const peer = this.#peers.get(host);
    if (peer === undefined) throw new NodeError("HOST_UNKNOWN", { query: host });
    return peer.asker.ask("points", { domain }, AbortSignal.timeout(ASK_TIMEOUT_MS)).catch(() => undefined);
  }

  /** Asks the hosts in `by`, one after the other, to make `from` dial `to`. Throws PEER_UNREACHABLE. */
  async askToDial(request: DialBack, by: readonly string[], signal: AbortSignal): Promise<void> {
    let failure: unknown;
    for (const host of by) {
      try {
        await this.#peers.get(host)?.asker.ask("dial-back", request, signal);
        return;
      } catch (error) {
        failure = error;
      }
    }
    const reason = failure instanceof Error ? failure.message : "no other host is reachable";
    throw new NodeError("PEER_UNREACHABLE", { host: this.nameOf(request.from), reason }, { cause: failure });
  }

  /** Returns the way to ask a host whether it would take a VM. Throws PEER_UNREACHABLE, PEER_VERSION, HOST_TOO_OLD. */
  async ask(host: string): Promise<HostAsker> {
    const asker = await this.greet(host);
    await this.#refuse?.(host);
    return asker;
  }

  /** Like `ask`, for requests that only read: the host may run any version. Keeps its name and addresses. */
  async greet(host: string): Promise<HostAsker> {
    const peer = this.#peers.get(host);
    if (peer === undefined) throw new NodeError("HOST_UNKNOWN", { query: host });
    const signal = AbortSignal.timeout(ASK_TIMEOUT_MS);
    peer.askedAtMs = this.#clock.nowMs();
    try {
      peer.facts = await peer.asker.facts(signal);
      peer.hasMoved = false;
      peer.hostName = peer.facts.hostName;
      return peer.asker;
    } catch (error) {
      if (error instanceof NodeError) throw error;
      const reason = messageOf(error);
      throw new NodeError("PEER_UNREACHABLE", { host: peer.hostName, reason }, { cause: error });
    }
  }

  /** Like `ask`, for a plan with many VMs. */
  async askInBatches(host: string): Promise<BatchingAsker> {
    await this.ask(host);
    return new BatchingAsker(this.#links, host);
  }

  /** Asks the host for its current description of itself. Throws PEER_UNREACHABLE, PEER_VERSION. */
  async factsOf(host: string): Promise<HostFacts> {
    await this.greet(host);
    return this.#peers.get(host)!.facts!;
  }

  #setAddresses(peer: Peer): void {
    const bare = new Set([...peer.told, ...peer.listed]);
    const addresses = [...bare].map((address) => `${address}/p2p/${peer.host}`);
    peer.addresses = addresses;
    this.#links.setAddresses(peer.host, addresses);
  }

  #add(host: string): Peer {
    const peer: Peer = {
      host,
      hostName: host,
      addresses: [],
      asker: new HostAsker(this.#links, host),
      dataListed: [],
      facts: undefined,
      hasMoved: false,
      askedAtMs: Number.NEGATIVE_INFINITY,
      listed: [],
      told: [],
    };
    this.#peers.set(host, peer);
    return peer;
  }
}

function waysToData(
  { host, facts, dataListed, told }: Pick<Peer, "host" | "facts" | "dataListed" | "told">,
  { isHidden }: { isHidden: boolean },
): string[] {
  const own = facts?.dataAddresses ?? dataListed;
  const [best] = own;
  if (best === undefined) return [nowhere(host)];
  // The known data addresses may be from before the host's address changed. So also try the data port
  // at those addresses where the host takes control messages now.
  const ips = new Set(own.map(ipOf));
  const port = portOf(best);
  const moved = told
    .filter((address) => port !== undefined && ipOf(address) !== undefined && !ips.has(ipOf(address)))
    .map((address) => `${address.replace(/\/tcp\/\d+.*$/, "")}/tcp/${port}/p2p/${host}`);
  return [...(isHidden ? [nowhere(host)] : []), ...own, ...moved];
}
