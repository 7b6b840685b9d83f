/** Hosts in one process, with all parts that gossip, over real networks on loopback. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { generateKeyPair } from "@libp2p/crypto/keys";
import type { Ed25519PrivateKey } from "@libp2p/interface";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { ClusterLabels } from "../../../../node/control/labels/cluster-labels.ts";
import { LABELS_PURPOSE } from "../../../../node/control/labels/signed-labels.ts";
import { ClusterClock } from "../../../../node/control/membership/cluster-clock.ts";
import { HostMembership } from "../../../../node/control/membership/host-membership.ts";
import { Links } from "../../../../node/control/peers/links.ts";
import { OffenceLog } from "../../../../node/control/peers/offence-log.ts";
import { HostPlacements } from "../../../../node/control/placement/host-placements.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { createLog, type Log } from "../../../../node/system/log.ts";
import type { GossipOptions } from "../../../../node/transport/gossipsub.ts";
import { type HostSigner, hostSigner, hostVerifier } from "../../../../node/transport/host-signer.ts";
import { Libp2pNetwork } from "../../../../node/transport/libp2p-network.ts";
import { verifyByHost } from "../../../../node/transport/signing.ts";
import { LAN, type MembershipConfig } from "../../../../protocol/membership/config.ts";
import { MemoryMetadata, MemoryStore } from "../../../storage/metadata/memory-metadata.ts";

/**
 * Timings ten times as fast as for a LAN, so that tests need not wait long. They still leave enough time for probes
 * on a busy machine.
 */
export const FAST: MembershipConfig = {
  ...LAN,
  probeIntervalMs: 400,
  probeTimeoutMs: 200,
  nackAfterMs: 150,
  gossipIntervalMs: 40,
  suspicionMult: 2,
  reconnectIntervalMs: 1000,
  announceIntervalMs: 50,
};

const PATIENCE_MS = 25_000;
/** Only bounds a hang: a stopped host refuses at once, and a first handshake can take seconds on busy cores. */
const DIAL_MS = 60_000;

function noteOn(log: Log): GossipOptions["onOffence"] {
  const offences = new OffenceLog(log, "gossip");
  return (peer, kind, detail) => offences.note(peer, kind, detail);
}

export type LogLine = { level: string; message: string } & Record<string, unknown>;

type GossipHostDeps = { folder: string; store?: MemoryStore };

export class GossipHost {
  readonly name: string;
  readonly privateKey: Ed25519PrivateKey;
  readonly id: string;
  readonly network: Libp2pNetwork;
  readonly links: Links;
  readonly membership: HostMembership;
  readonly placements: HostPlacements;
  readonly labels: ClusterLabels;
  /** The host's disk. It outlives a restart of the host. */
  readonly store: MemoryStore;
  readonly metadata: MemoryMetadata;
  readonly lines: LogLine[] = [];
  readonly #onLine = new Set<() => void>();
  readonly sign: HostSigner;
  readonly clock: ClusterClock;
  /** By how many ms this host's clock is ahead. */
  aheadMs = 0;
  #isStopped = false;

  constructor(name: string, privateKey: Ed25519PrivateKey, deps: GossipHostDeps) {
    this.name = name;
    this.privateKey = privateKey;
    this.id = peerIdFromPrivateKey(privateKey).toString();
    const log: Log = createLog({
      level: "info",
      sink: (line) => {
        this.lines.push(JSON.parse(line) as LogLine);
        for (const listener of this.#onLine) listener();
      },
    });
    const machineClock = { nowMs: systemClock.nowMs, wallMs: () => systemClock.wallMs() + this.aheadMs };
    const clock = new ClusterClock(machineClock);
    this.clock = clock;
    this.network = new Libp2pNetwork(
      { privateKey, log },
      { role: "control", listen: ["/ip4/127.0.0.1/tcp/0"], gossip: { onOffence: noteOn(log) } },
    );
    this.links = new Links({ network: this.network, clock }, { dialTimeoutMs: DIAL_MS });
    this.store = deps.store ?? new MemoryStore();
    this.metadata = new MemoryMetadata(this.store);
    this.sign = hostSigner(privateKey);
    const common = { self: this.id, network: this.network, links: this.links, clock, log };
    this.membership = new HostMembership(
      {
        ...common,
        sign: hostSigner(privateKey, "test membership"),
        verify: hostVerifier(verifyByHost, "test membership"),
        describe: async () => ({ name, addresses: [], freeBytes: 1 << 30, domainCount: 0 }),
      },
      { config: FAST, incarnationFile: join(deps.folder, `${name}.incarnation`) },
    );
    this.placements = new HostPlacements(
      {
        ...common,
        hostName: name,
        metadata: this.metadata,
        membership: this.membership,
        sign: this.sign,
        verify: verifyByHost,
      },
      { exchangeEveryMs: 500, openTimeoutMs: 1000 },
    );
    this.labels = new ClusterLabels({
      ...common,
      metadata: this.metadata,
      membership: this.membership,
      sign: hostSigner(privateKey, LABELS_PURPOSE),
      wallMs: machineClock.wallMs,
      ownerOf: (domain) => this.placements.view(domain)?.claim.host,
    });
  }

  async listen(): Promise<void> {
    await this.membership.serve();
    await this.placements.serve();
    await this.labels.start();
    await this.network.start();
  }

  /** Starts the host, with `others` as the other members of its cluster. */
  async start(others: readonly GossipHost[]): Promise<void> {
    this.meet(others);
    await this.placements.start();
    await this.membership.start();
  }

  meet(others: readonly GossipHost[]): void {
    for (const other of others)
      if (other !== this) this.links.setAddresses(other.id, other.network.addresses());
    this.membership.setMembers(others.map(({ id }) => id).filter((id) => id !== this.id));
  }

  /** Resolves when `isSo` returns true. Checks it whenever this host has heard something. */
  async until(isSo: () => boolean, what: string): Promise<void> {
    if (isSo()) return;
    await new Promise<void>((resolve, reject) => {
      const forget: (() => void)[] = [];
      const look = (): void => {
        if (!isSo()) return;
        for (const each of forget) each();
        resolve();
      };
      const late = setTimeout(() => {
        for (const each of forget) each();
        reject(new Error(`${this.name} never heard that ${what}`));
      }, PATIENCE_MS);
      forget.push(this.membership.onChange(look), this.placements.onChange(look), () => clearTimeout(late));
    });
  }

  /** Resolves when `isSo` returns true. Checks it whenever this host has written a line to its log. */
  async untilLogged(isSo: () => boolean, what: string): Promise<void> {
    if (isSo()) return;
    const logged = Promise.withResolvers<void>();
    const look = (): void => {
      if (isSo()) logged.resolve();
    };
    const late = setTimeout(
      () => logged.reject(new Error(`${this.name} never logged that ${what}`)),
      PATIENCE_MS,
    );
    this.#onLine.add(look);
    await logged.promise.finally(() => {
      clearTimeout(late);
      this.#onLine.delete(look);
    });
  }

  /** Stops the host without telling the others, like a crash. */
  async stop(): Promise<void> {
    if (this.#isStopped) return;
    this.#isStopped = true;
    await this.membership.stop();
    await this.placements.stop();
    await this.labels.stop();
    await this.network.stop();
  }

  offences(): LogLine[] {
    return this.lines.filter(({ message }) => message === "offence");
  }
}

export class GossipHosts {
  readonly hosts: GossipHost[] = [];
  #folder = "";

  async make(count: number): Promise<GossipHost[]> {
    this.#folder = await mkdtemp(join(tmpdir(), "sojourn-gossip-"));
    for (let index = 0; index < count; index++) {
      this.hosts.push(
        new GossipHost(`host-${index}`, await generateKeyPair("Ed25519"), {
          folder: this.#folder,
        }),
      );
    }
    for (const host of this.hosts) await host.listen();
    return this.hosts;
  }

  /** Starts a host again after it was stopped: with the same key, the same folder and the contents of its disk. */
  async again(host: GossipHost, store: MemoryStore): Promise<GossipHost> {
    const next = new GossipHost(host.name, host.privateKey, {
      folder: this.#folder,
      store,
    });
    await next.listen();
    this.hosts[this.hosts.indexOf(host)] = next;
    return next;
  }

  /** Afterwards no host can write a file. */
  async removeFolder(): Promise<void> {
    await rm(this.#folder, { recursive: true, force: true });
  }

  async stop(): Promise<void> {
    await Promise.all(this.hosts.splice(0).map((host) => host.stop()));
    await this.removeFolder();
  }
}
