/**
 * Clusters for tests. Each host has its own folder, a control network on loopback, and those parts of the daemon that
 * take part in admitting hosts.
 */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { AuditEntry } from "../../../../node/contract/api.ts";
import { Cluster } from "../../../../node/control/cluster/cluster.ts";
import { ClusterGossip } from "../../../../node/control/cluster/gossip.ts";
import { requestMembership, serveJoins } from "../../../../node/control/cluster/join.ts";
import { parseToken } from "../../../../node/control/cluster/token.ts";
import { HostVersions } from "../../../../node/control/peers/host-versions.ts";
import { Links } from "../../../../node/control/peers/links.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import { createLog, type Log } from "../../../../node/system/log.ts";
import { ClusterKeys } from "../../../../node/transport/cluster-keys.ts";
import type { Identity } from "../../../../node/transport/identity.ts";
import { loadOrCreateIdentity } from "../../../../node/transport/identity.ts";
import { Libp2pNetwork } from "../../../../node/transport/libp2p-network.ts";
import { signStatement } from "../../../../node/transport/signing.ts";
import { RELEASE } from "../../../../node/version.ts";

export class ClusterNode {
  readonly name: string;
  readonly folder: string;
  readonly identity: Identity;
  readonly cluster: Cluster;
  readonly keys: ClusterKeys;
  readonly network: Libp2pNetwork;
  readonly lines: string[];
  /** The joiners that this host has allowed to administer it. */
  readonly admins: readonly string[];
  /** The addresses that this host announces for disk and memory data. */
  dataAddresses: readonly string[] = [];
  /** By how many ms the clocks of these hosts are ahead of the system's. */
  static skewMs = 0;

  /** The entries that were written to the audit log. */
  readonly audited: readonly AuditEntry[];

  private constructor(
    deps: Pick<
      ClusterNode,
      "name" | "folder" | "identity" | "cluster" | "keys" | "network" | "lines" | "audited" | "admins"
    >,
  ) {
    this.name = deps.name;
    this.folder = deps.folder;
    this.identity = deps.identity;
    this.cluster = deps.cluster;
    this.keys = deps.keys;
    this.network = deps.network;
    this.lines = deps.lines;
    this.audited = deps.audited;
    this.admins = deps.admins;
  }

  static async start(name: string, folder?: string, release = RELEASE): Promise<ClusterNode> {
    const home = folder ?? (await mkdtemp(join(tmpdir(), "sojourn-cluster-")));
    const lines: string[] = [];
    const log: Log = createLog({ level: "info", sink: (line) => void lines.push(line) });
    const identity = await loadOrCreateIdentity(join(home, "host.key"));
    const clock = { ...systemClock, wallMs: () => systemClock.wallMs() + ClusterNode.skewMs };
    const audited: AuditEntry[] = [];
    const audit = { add: (entry: AuditEntry) => void audited.push(entry) };
    const cluster = await Cluster.load({ file: join(home, "cluster.json"), identity, clock, log, audit });
    const keys = new ClusterKeys(clock, cluster.admission(), cluster.self);
    const onOffence = (peer: string, kind: string): void => log.warn("offence", { offender: peer, kind });
    const network = new Libp2pNetwork(
      { privateKey: identity.privateKey, log },
      { role: "control", listen: ["/ip4/127.0.0.1/tcp/0"], keys, gossip: { onOffence } },
    );
    const gossip = new ClusterGossip({ cluster, keys, network, log });
    const act = (): void => {
      keys.update(cluster.admission());
      network.recheck();
    };
    cluster.onChange(() => {
      const telling = gossip.tellRevoked();
      if (telling === undefined) act();
      else void telling.then(act);
    });
    await gossip.start();
    const links = new Links({ network, clock }, { dialTimeoutMs: 10_000 });
    const membership = {
      view: () => undefined,
      views: () => [],
      isMember: () => true,
      onChange: () => () => {},
    };
    const versions = new HostVersions(
      { own: { ...release, name }, links, membership, nameOf: (host) => host, log },
      join(home, "refused-versions.json"),
    );
    await versions.serve(network);
    const admins: string[] = [];
    await serveJoins(network, {
      cluster,
      log,
      audit,
      versions,
      allowed: { allowAdmin: async (host) => void admins.push(host) },
    });
    await network.start();
    return new ClusterNode({ name, folder: home, identity, cluster, keys, network, lines, audited, admins });
  }

  get id(): string {
    return this.identity.hostId;
  }

  described() {
    return { name: this.name, addresses: { control: this.bare(), data: this.dataAddresses } };
  }

  bare(): string[] {
    return this.network.addresses().map((address) => address.split("/p2p/")[0]!);
  }

  async invite({ uses = 1, expiresMs = 60_000, madeBy = "a test" } = {}): Promise<string> {
    return (await this.cluster.invite({ uses, expiresMs, madeBy, addresses: this.bare() })).token;
  }

  /** Makes statements as a thief could who has stolen this host's key and ignores all rules. */
  async statementsAsThief({ admit, revoke }: { admit: ClusterNode; revoke: ClusterNode }) {
    const facts = { cluster: this.cluster.id!, by: this.id };
    const { privateKey } = this.identity;
    const nonce = "0".repeat(32);
    const said = [
      { kind: "admit", ...facts, host: admit.id, nonce, ...admit.described() },
      { kind: "revoke", ...facts, host: revoke.id, reason: "theft", keeps: [] },
    ] as const;
    return Promise.all(said.map(async (each) => (await signStatement(privateKey, each)).bytes));
  }

  async join(text: string): Promise<void> {
    const token = parseToken(text);
    const { identity } = this;
    const log = createLog({ level: "info", sink: (line) => void this.lines.push(line) });
    const membership = await requestMembership(token, { identity, log, described: this.described() });
    await this.cluster.adopt(membership, token);
  }

  async stop(): Promise<void> {
    await this.network.stop();
    await this.cluster.close();
  }

  async remove(): Promise<void> {
    await this.stop();
    await rm(this.folder, { recursive: true, force: true });
  }
}

/** Resolves when `holds` returns true. Checks it now, and after every change of the host's cluster. */
export function changed(node: ClusterNode, holds: () => boolean): Promise<void> {
  return new Promise((resolve) => {
    const look = (): void => {
      if (holds()) resolve();
    };
    node.cluster.onChange(look);
    look();
  });
}
