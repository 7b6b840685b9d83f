/**
 * A member without a daemon. It has a key, a port and real encrypted connections, and it speaks the real protocols. Its
 * VMs exist only as records, and it talks only to the real daemons.
 */

import { randomUUID } from "node:crypto";
import { partOfHealth } from "../../../node/api/health/cluster-health.ts";
import type { Health, HealthPart } from "../../../node/contract/schemas/status.ts";
import type { Cluster } from "../../../node/control/cluster/cluster.ts";
import { ClusterGossip } from "../../../node/control/cluster/gossip.ts";
import { MEMBERSHIP_PURPOSE } from "../../../node/control/cluster-view.ts";
import { answerReading } from "../../../node/control/commands/far-reading.ts";
import { type HostAnswers, serveRequests } from "../../../node/control/peers/host-requests.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import type { ClusterKeys } from "../../../node/transport/cluster-keys.ts";
import { type HostSigner, hostSigner } from "../../../node/transport/host-signer.ts";
import type { Identity } from "../../../node/transport/identity.ts";
import { Libp2pNetwork } from "../../../node/transport/libp2p-network.ts";
import type { Channel } from "../../../node/transport/network.ts";
import { VERSION } from "../../../node/version.ts";
import { PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import { MEMBERSHIP_PROTOCOL } from "../../../protocol/membership/limits.ts";
import type { MembershipMessage, Update } from "../../../protocol/membership/messages.ts";
import { decodeMessage, encodeMessage, recordBytes } from "../../../protocol/membership/wire.ts";
import {
  joinPlacement,
  type Placement,
  placementBytes,
  type SignedPlacement,
} from "../../../protocol/placement.ts";
import {
  decodePlacementMessage,
  encodePlacementMessage,
  NEWS_SIZE_MAX,
  PLACEMENT_PROTOCOL,
  PLACEMENT_TOPIC,
  recordMessages,
} from "../../../protocol/placement-messages.ts";
import type { SharedView } from "./shared-view.ts";

type Deps = { identity: Identity; name: string; port: number; keys: ClusterKeys; view: SharedView };

const FREE_BYTES = 2 ** 42;

export class SimulatedHost {
  readonly id: string;
  readonly name: string;
  readonly address: string;
  readonly #deps: Deps;
  readonly #network: Libp2pNetwork;
  readonly #sign: HostSigner;
  readonly #probed = new Set<Channel>();
  #seq = 0;
  #domainCount = 0;

  constructor(deps: Deps) {
    const { identity, keys } = deps;
    this.#deps = deps;
    this.id = identity.hostId;
    this.name = deps.name;
    this.address = `/ip4/127.0.0.1/tcp/${deps.port}`;
    this.#sign = hostSigner(identity.privateKey);
    this.#network = new Libp2pNetwork(
      { privateKey: identity.privateKey, log: NO_LOG },
      { role: "control", keys, listen: [this.address], gossip: { onOffence: () => undefined } },
    );
  }

  get domains(): Placement[] {
    return this.#deps.view.placements.ofHost(this.id);
  }

  async start(cluster: Cluster): Promise<void> {
    const { keys, view } = this.#deps;
    const network = this.#network;
    const members = new ClusterGossip({ cluster, keys, network, log: NO_LOG });
    await members.start();
    // Keep the handlers, but end the timer: all its comparisons would go to the few real daemons.
    await members.stop();
    network.gossip.listen(PLACEMENT_TOPIC, ({ data }) => {
      view.answerPlacements(decodePlacementMessage(data));
      return "ignore";
    });
    await network.handle(PLACEMENT_PROTOCOL, async (channel) => {
      for await (const frame of channel.frames())
        for (const answer of view.answerPlacements(decodePlacementMessage(frame), channel.peer))
          await channel.send(encodePlacementMessage(answer));
    });
    await network.handle(MEMBERSHIP_PROTOCOL, (channel) => this.#serveMembership(channel));
    await serveRequests(network, this.#answers());
    await answerReading(network, {
      dispatcher: {
        answer: async ({ method, params }) => ({
          result:
            method === "health" ? partOfHealth(this.#health(), (params as { only?: HealthPart }).only) : [],
        }),
      },
      nameOf: (host) => host,
      signal: new AbortController().signal,
    });
    await network.start();
  }

  stop(): Promise<void> {
    return this.#network.stop();
  }

  /** Adds running VMs until this host has `count`. Every second one is replicated to `partner`. */
  grow(count: number, partner: string): void {
    for (let number = this.domains.length; number < count; number++) {
      this.#place({
        domain: randomUUID(),
        name: `vm-${this.name.slice("host-".length)}-${number}`,
        host: this.id,
        hostName: this.name,
        generation: 3,
        state: "running",
        memoryBytes: 2 ** 31,
        vbds: [{ name: "root", sizeBytes: 2 ** 35 }],
        replicas: number % 2 === 0 ? [{ host: partner, generation: 3, atMs: Date.now() }] : [],
      });
    }
    this.#domainCount = count;
    this.announce();
  }

  /** Signs a new membership record. */
  announce(): void {
    this.#deps.view.believe([this.#describe(this.#domainCount)]);
  }

  /** Gossips new records of these VMs. */
  publish(domains: readonly Placement[]): void {
    const signed = domains.map((domain) => this.#place(domain));
    for (const message of recordMessages(signed, { sizeMax: NEWS_SIZE_MAX }))
      this.#network.gossip.publish(PLACEMENT_TOPIC, encodePlacementMessage(message));
  }

  probe(): void {
    const ping: MembershipMessage = { type: "ping", sequence: 1, updates: [] };
    // Ignore the error: the daemon has been stopped.
    for (const channel of this.#probed) channel.send(encodeMessage(ping)).catch(() => undefined);
  }

  async #serveMembership(channel: Channel): Promise<void> {
    this.#probed.add(channel);
    try {
      for await (const frame of channel.frames()) {
        const answer = this.#deps.view.answerMembership(decodeMessage(frame));
        if (answer !== undefined) await channel.send(encodeMessage(answer));
      }
    } finally {
      this.#probed.delete(channel);
    }
  }

  #nextSeq(): number {
    this.#seq = Math.max(this.#seq + 1, Date.now());
    return this.#seq;
  }

  #place(said: Omit<Placement, "seq" | "timeMs">): SignedPlacement {
    const placement = { ...said, seq: this.#nextSeq(), timeMs: Date.now() };
    const octets = placementBytes(placement);
    const signed = joinPlacement(placement, { octets, signature: this.#sign(octets) });
    this.#deps.view.placements.offer(signed.octets, { from: this.id, nowMs: Date.now() });
    return signed;
  }

  #describe(domainCount: number): Update {
    const description = { name: this.name, addresses: [this.address], freeBytes: FREE_BYTES, domainCount };
    const record = {
      ...description,
      host: this.id,
      incarnation: this.#nextSeq(),
      life: "0",
      state: "alive",
    } as const;
    const signature = hostSigner(this.#deps.identity.privateKey, MEMBERSHIP_PURPOSE)(recordBytes(record));
    return { record: { ...record, signature }, status: "alive", accusations: [] };
  }

  #health(): Health {
    const point = { name: "3.412", at: new Date().toISOString(), ageSeconds: 0 };
    const replicated = this.domains.flatMap(({ domain, generation, replicas }) =>
      replicas.map(({ host }) => {
        const hostName = this.#deps.view.nameOf(host);
        return {
          domain,
          generation,
          protection: [{ host, hostName, everySeconds: 60, point, behindBytes: 1 << 20 }],
        };
      }),
    );
    return { wants: [], replicated };
  }

  #answers(): HostAnswers {
    return {
      facts: async () => ({
        host: this.id,
        hostName: this.name,
        version: VERSION,
        protocolVersion: PROTOCOL_VERSION,
        dataAddresses: [],
        domains: this.domains.length,
        freeBytes: FREE_BYTES,
      }),
      hears: async () =>
        this.#deps.view.hosts().map((host) => ({ host, status: "alive", heardSecondsAgo: 1 })),
      moves: async () => [],
      probe: async ({ domain }) => ({ copies: domain.vbds.map(() => ({ kind: "none" })) }),
      differences: async () => [],
      cpu: async () => ({}),
      machines: async () => [],
      points: () => Promise.reject(new Error("a simulated host has no disks")),
      "dial-back": async () => undefined,
    };
  }
}
