/**
 * Tests how hosts find each other again after a break, and how they reach hosts that cannot be dialled. The networks
 * are real, on loopback.
 */

import { afterEach, expect, it } from "vitest";
import { HostDialBack } from "../../../../node/control/peers/dial-back.ts";
import { serveRequests } from "../../../../node/control/peers/host-requests.ts";
import { Links } from "../../../../node/control/peers/links.ts";
import { Peers } from "../../../../node/control/peers/peers.ts";
import { Redial } from "../../../../node/control/peers/redial.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import type { Libp2pNetwork } from "../../../../node/transport/libp2p-network.ts";
import { HOSTS_PROTOCOL } from "../../../../protocol/limits.ts";
import { Hosts } from "../../transport/hosts.ts";

const hosts = new Hosts();
const redials: Redial[] = [];
afterEach(async () => {
  for (const redial of redials.splice(0)) redial.stop();
  await hosts.stop();
});

class Host {
  readonly network: Libp2pNetwork;
  readonly links: Links;
  readonly peers: Peers;
  /** The ids of the other members that are alive. */
  others: string[] = [];

  constructor(network: Libp2pNetwork) {
    this.network = network;
    const clock = systemClock;
    this.links = new Links({ network, clock }, { dialTimeoutMs: 2000 });
    this.peers = new Peers({ links: this.links, clock, log: NO_LOG });
  }

  static async start(options: { announce?: string[] } = {}): Promise<Host> {
    const host = new Host(await hosts.create({ role: "control", ...options }));
    const dialBack = new HostDialBack({
      self: host.id,
      peers: host.peers,
      links: host.links,
      active: () => host.others,
      dialBulk: () => Promise.reject(new Error("no bulk network here")),
    });
    host.links.summonBy(dialBack.summon);
    const unasked = () => Promise.reject(new Error("not asked here"));
    await serveRequests(host.network, {
      hears: async () => [],
      moves: unasked,
      facts: unasked,
      probe: unasked,
      differences: unasked,
      machines: unasked,
      cpu: unasked,
      points: unasked,
      "dial-back": dialBack.answer,
    });
    await host.network.start();
    return host;
  }

  get id(): string {
    return this.network.self;
  }

  /** Makes the other hosts members, with the addresses that they announce. */
  meet(...others: Host[]): void {
    this.others = others.map(({ id }) => id);
    this.peers.setMembers(
      others.map(({ id, network }) => ({
        host: id,
        name: id.slice(-4),
        addresses: { control: network.addresses().map((address) => address.split("/p2p/")[0]!), data: [] },
      })),
    );
  }

  redial(seeds: readonly string[] = []): Redial {
    const { network, links } = this;
    const members = (): string[] => this.others;
    const redial = new Redial(
      { network, links, active: members, members, isMember: (host) => this.others.includes(host) },
      { seeds },
    );
    redials.push(redial);
    redial.start();
    return redial;
  }

  /** Resolves when there is a connection with this host, whichever of the two has opened it. */
  connectedWith(other: Host): Promise<void> {
    return new Promise((resolve) => {
      const look = (): void => {
        if (this.network.connections().some(({ peer }) => peer === other.id)) resolve();
      };
      this.network.onConnection(look);
      look();
    });
  }
}

it("a seed is dialled at the start, and again when the connection with it is lost", async () => {
  const [alpha, beta] = [await Host.start(), await Host.start()];
  // The member list names the other host, but has no address for it. The address must come from the configuration.
  alpha.others = [beta.id];
  alpha.redial([beta.network.addresses()[0]!]);
  await alpha.connectedWith(beta);
  const [connection] = alpha.network.connections();
  const lost = new Promise((resolve) => connection!.onClose(resolve));
  await connection!.close();
  await lost;
  await alpha.connectedWith(beta);
});

it("a seed that is no member is not dialled", async () => {
  const [alpha, stranger, beta] = [await Host.start(), await Host.start(), await Host.start()];
  alpha.others = [beta.id];
  alpha.redial([stranger.network.addresses()[0]!, beta.network.addresses()[0]!]);
  await alpha.connectedWith(beta);
  expect(alpha.network.connections().map(({ peer }) => peer)).toEqual([beta.id]);
});

it("a host that is found by mDNS is dialled only if it is a member", async () => {
  const [alpha, beta, stranger] = [await Host.start(), await Host.start(), await Host.start()];
  alpha.others = [beta.id];
  const redial = alpha.redial();
  redial.found(stranger.id, stranger.network.addresses());
  redial.found(beta.id, [beta.network.addresses()[0]!.split("/p2p/")[0]!]);
  await alpha.connectedWith(beta);
  expect(alpha.links.addressesOf(stranger.id)).toEqual([]);
});

it("a host that announces no address connects with every member itself", async () => {
  const [edge, alpha, beta] = [await Host.start({ announce: [] }), await Host.start(), await Host.start()];
  for (const host of [alpha, beta]) host.meet(edge);
  edge.meet(alpha, beta);
  edge.redial();
  await Promise.all([alpha.connectedWith(edge), beta.connectedWith(edge)]);
  expect(alpha.links.addressesOf(edge.id)).toEqual([]);
});

it("a host that announces no address is reached through a member that has a connection with it", async () => {
  const [edge, alpha, beta] = [await Host.start({ announce: [] }), await Host.start(), await Host.start()];
  edge.meet(alpha, beta);
  alpha.meet(edge, beta);
  beta.meet(edge, alpha);
  await edge.links.connect(alpha.id, HOSTS_PROTOCOL);
  const connection = await beta.links.connect(edge.id, HOSTS_PROTOCOL);
  expect({ peer: connection.peer, direction: connection.direction }).toEqual({
    peer: edge.id,
    direction: "inbound",
  });
  // An open connection proves little. Only an answer shows that it works.
  await connection.ping();
});

it("two hosts that both announce no address cannot connect, and the error says why", async () => {
  const [edge, other, alpha] = [
    await Host.start({ announce: [] }),
    await Host.start({ announce: [] }),
    await Host.start(),
  ];
  edge.meet(other, alpha);
  other.meet(edge, alpha);
  alpha.meet(edge, other);
  await Promise.all([edge, other].map((host) => host.links.connect(alpha.id, HOSTS_PROTOCOL)));
  await expect(edge.links.connect(other.id, HOSTS_PROTOCOL)).rejects.toThrow(/announces an address/);
});

it("a host cannot make another one dial a third host, or a host that it does not know", async () => {
  const [edge, alpha, evil] = [await Host.start({ announce: [] }), await Host.start(), await Host.start()];
  edge.meet(alpha, evil);
  alpha.meet(edge, evil);
  evil.meet(edge, alpha);
  for (const host of [alpha, evil]) await edge.links.connect(host.id, HOSTS_PROTOCOL);
  await evil.links.connect(alpha.id, HOSTS_PROTOCOL);
  const signal = AbortSignal.timeout(5_000);
  const request = { from: edge.id, to: alpha.id } as const;
  // A host may ask alpha only to have others connect to itself. Here evil asks alpha to make edge connect to a third
  // host, and alpha must refuse.
  await expect(
    evil.peers.askToDial({ ...request, to: evil.id.slice(0, -1) }, [alpha.id], signal),
  ).rejects.toThrow();
  await expect(evil.peers.askToDial({ ...request, to: "nobody" }, [edge.id], signal)).rejects.toThrow(
    /announces/,
  );
});
