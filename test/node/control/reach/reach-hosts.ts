/**
 * Hosts in one process, each with a control and a data network on loopback and all parts that make meetings. A host
 * that announces no address stands for one behind a NAT. No host punches to a loopback address, so all meetings here end
 * at the relay; `testnet/hosts/sites` has real routers.
 */

import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { generateKeyPair } from "@libp2p/crypto/keys";
import type { PrivateKey } from "@libp2p/interface";
import type { NodeConfig } from "../../../../node/config/config.ts";
import { Links } from "../../../../node/control/peers/links.ts";
import { Peers } from "../../../../node/control/peers/peers.ts";
import { Reach } from "../../../../node/control/reach/reach.ts";
import { reachingHiddenHosts } from "../../../../node/data/hidden-hosts.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { ClusterKeys, type Invitation } from "../../../../node/transport/cluster-keys.ts";
import type { DialBackNetwork } from "../../../../node/transport/dial-back.ts";
import { Libp2pNetwork } from "../../../../node/transport/libp2p-network.ts";
import type { Connection } from "../../../../node/transport/network.ts";
import { HOSTS_PROTOCOL } from "../../../../protocol/limits.ts";
import type { MemberStatus } from "../../../../protocol/membership/messages.ts";

export const ECHO = "/test/echo/1.0.0";
const SECRETS = [{ secret: randomBytes(32), epoch: 1, othersEndAtMs: 0 }];

export type HostOptions = {
  isHidden?: true;
  /** The host does not answer requests about meetings. */
  relay?: Partial<NodeConfig["relay"]>;
};

export class ReachHost {
  readonly name: string;
  readonly control: Libp2pNetwork;
  readonly bulk: Libp2pNetwork;
  readonly data: DialBackNetwork;
  readonly links: Links;
  readonly peers: Peers;
  readonly reach: Reach;
  /** What membership would report; `alive` for the others. */
  readonly statuses = new Map<string, MemberStatus>();
  invitations: Invitation[] = [];
  /** By how many ms this host's clocks are ahead. */
  aheadMs = 0;
  readonly #keys: ClusterKeys;

  constructor(name: string, deps: { privateKey: PrivateKey; folder: string }, options: HostOptions) {
    const { privateKey, folder } = deps;
    this.name = name;
    const clock = {
      nowMs: () => systemClock.nowMs() + this.aheadMs,
      wallMs: () => systemClock.wallMs() + this.aheadMs,
    };
    this.#keys = new ClusterKeys(clock, {
      members: [],
      addresses: [],
      revoked: [],
      secrets: [],
      invitations: [],
    });
    const common = {
      listen: ["/ip4/127.0.0.1/tcp/0"],
      keys: this.#keys,
      ...(options.isHidden && { announce: [] }),
    };
    this.control = new Libp2pNetwork({ privateKey, log: NO_LOG }, { role: "control", ...common });
    this.bulk = new Libp2pNetwork({ privateKey, log: NO_LOG }, { role: "data", ...common });
    this.links = new Links({ network: this.control, clock }, { dialTimeoutMs: 2000 });
    this.peers = new Peers({ links: this.links, clock, log: NO_LOG });
    const relay = { carries: "all", ...options.relay } as const;
    this.reach = new Reach(
      {
        network: this.control,
        links: this.links,
        clock,
        log: NO_LOG,
        data: () => this.bulk.meetings,
        dataAddresses: () => this.bulk.addresses(),
        members: () => this.peers.views().map(({ host }) => host),
        nameOf: (host) => this.peers.nameOf(host),
        viewOf: (host) => ({ status: this.statuses.get(host) ?? "alive", rttMs: 0 }),
      },
      { relay, usageFile: join(folder, `${name}.json`), dialTimeoutMs: 2000, askTimeoutMs: 10_000 },
    );
    const askToDial = (): Promise<void> => Promise.reject(new Error("no dial-back here"));
    this.data = reachingHiddenHosts(this.bulk, {
      control: { askToDial, meetings: this.reach.forData },
      relay,
    });
  }

  get id(): string {
    return this.control.self;
  }

  async start(): Promise<void> {
    await this.reach.serve();
    await this.data.handle(ECHO, (channel) => channel.sink(channel.frames()));
    await Promise.all([this.control.start(), this.data.start()]);
    this.reach.start();
  }

  /** Makes these hosts the members, as the daemon does after each change of the cluster. */
  admit(all: readonly ReachHost[]): void {
    const { invitations } = this;
    this.#keys.update({
      members: all.map(({ id }) => id),
      addresses: [],
      revoked: [],
      secrets: SECRETS,
      invitations,
    });
    this.control.recheck();
    this.bulk.recheck();
    const bare = (network: Libp2pNetwork): string[] =>
      network.addresses().map((each) => each.split("/p2p/")[0]!);
    const others = all.filter((each) => each !== this);
    this.peers.setMembers(
      others.map(({ id, name, control, bulk }) => ({
        host: id,
        name,
        addresses: { control: bare(control), data: bare(bulk) },
      })),
    );
  }

  connect(other: ReachHost): Promise<Connection> {
    return this.links.connect(other.id, HOSTS_PROTOCOL);
  }

  async dialData(other: ReachHost): Promise<Connection> {
    return this.data.dial(await this.peers.dataAddressOf(other.id));
  }

  async stop(): Promise<void> {
    this.reach.stop();
    await Promise.all([this.control.stop(), this.data.stop()]);
    await this.reach.usage.save();
  }
}

export class ReachHosts {
  readonly #running: ReachHost[] = [];
  #folder: string | undefined;

  /** Starts a cluster in which each hidden host is connected with each of the others. */
  async start<Name extends string>(all: Record<Name, HostOptions>): Promise<Record<Name, ReachHost>> {
    this.#folder ??= mkdtempSync(join(tmpdir(), "sojourn-reach-"));
    const hosts: ReachHost[] = [];
    for (const [name, options] of Object.entries<HostOptions>(all)) {
      const deps = { privateKey: await generateKeyPair("Ed25519"), folder: this.#folder };
      hosts.push(new ReachHost(name, deps, options));
    }
    this.#running.push(...hosts);
    await Promise.all(hosts.map((host) => host.start()));
    for (const host of hosts) host.admit(hosts);
    const isOpen = (host: ReachHost): boolean => host.control.addresses().length > 0;
    for (const hidden of hosts.filter((host) => !isOpen(host)))
      await Promise.all(hosts.filter(isOpen).map((open) => hidden.connect(open)));
    return Object.fromEntries(hosts.map((host) => [host.name, host])) as Record<Name, ReachHost>;
  }

  async stop(): Promise<void> {
    await Promise.all(this.#running.splice(0).map((host) => host.stop()));
    if (this.#folder !== undefined) rmSync(this.#folder, { recursive: true, force: true });
    this.#folder = undefined;
  }
}

/** Sends the frames to the peer's echo, and returns what has come back. */
export async function echo(connection: Connection, frames: readonly Uint8Array[]): Promise<Buffer> {
  const channel = await connection.open(ECHO);
  const [back] = await Promise.all([Readable.from(channel.frames()).toArray(), channel.sink(frames)]);
  return Buffer.concat(back);
}

export function closeOf(connection: Connection): Promise<unknown> {
  return new Promise((resolve) => connection.onClose(resolve));
}
