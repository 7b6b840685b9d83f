/** Adds simulated hosts to a real cluster. */

import { randomBytes } from "node:crypto";
import { copyFileSync } from "node:fs";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { clusterFile, keyFile } from "../../../node/config/data-folder.ts";
import { Cluster } from "../../../node/control/cluster/cluster.ts";
import { systemClock } from "../../../node/system/clock.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { ClusterKeys } from "../../../node/transport/cluster-keys.ts";
import { loadOrCreateIdentity } from "../../../node/transport/identity.ts";
import { signStatement } from "../../../node/transport/signing.ts";
import { LAN } from "../../../protocol/membership/config.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { SharedView } from "./shared-view.ts";
import { SimulatedHost } from "./simulated-host.ts";

/** A host publishes the age of its VMs' replicas this often. */
const REPLICA_NEWS_MS = 10 * 60_000;

export class Crowd {
  readonly hosts: readonly SimulatedHost[];
  readonly #timers: readonly NodeJS.Timeout[];

  private constructor(hosts: readonly SimulatedHost[]) {
    this.hosts = hosts;
    const any = (): SimulatedHost => hosts[Math.floor(Math.random() * hosts.length)]!;
    const tellAges = (host: SimulatedHost): void =>
      host.publish(host.domains.filter(({ replicas }) => replicas.length > 0));
    // A real cluster at rest sends each host as many probes and records as these timers do.
    this.#timers = [
      setInterval(() => any().probe(), LAN.probeIntervalMs),
      setInterval(() => tellAges(any()), REPLICA_NEWS_MS / hosts.length),
    ];
  }

  /** Starts `count` hosts, and writes them into the member lists of the `real` ones, whose daemons must be stopped. */
  static async join(real: readonly ClusterHost[], count: number): Promise<Crowd> {
    const { dataDir } = real[0]!;
    const file = `${dataDir}-crowd.json`;
    copyFileSync(clusterFile(dataDir), file);
    const inviter = await loadOrCreateIdentity(keyFile(dataDir));
    const cluster = await Cluster.load({ file, identity: inviter, clock: systemClock, log: NO_LOG });
    const shared = { keys: new ClusterKeys(systemClock, cluster.admission()), view: new SharedView() };
    const hosts: SimulatedHost[] = [];
    const admissions: Uint8Array[] = [];
    for (const [index, port] of (await freePorts(count)).entries()) {
      const privateKey = await generateKeyPair("Ed25519");
      const identity = { privateKey, hostId: peerIdFromPrivateKey(privateKey).toString() };
      const name = `host-${String(index + 1).padStart(3, "0")}`;
      const host = new SimulatedHost({ ...shared, identity, name, port });
      const { bytes } = await signStatement(inviter.privateKey, {
        kind: "admit",
        cluster: cluster.id!,
        by: inviter.hostId,
        host: host.id,
        nonce: randomBytes(16).toString("hex"),
        name,
        addresses: { control: [host.address], data: [] },
      });
      hosts.push(host);
      admissions.push(bytes);
    }
    const { refused } = await cluster.learnStatements(admissions, { from: inviter.hostId, by: "gossip" });
    if (refused.length > 0) throw new Error(`a simulated host was not admitted: ${refused[0]}`);
    for (const host of real) copyFileSync(file, clusterFile(host.dataDir));
    shared.keys.update(cluster.admission());
    shared.view.onAccused = (id) => hosts.find((host) => host.id === id)?.announce();
    for (const host of hosts) await host.start(cluster);
    return new Crowd(hosts);
  }

  /** Adds VMs until the hosts have `count` together. A daemon hears of them when it next compares its records. */
  grow(count: number): void {
    const { hosts } = this;
    for (const [index, host] of hosts.entries())
      host.grow(
        Math.max(0, Math.ceil((count - index) / hosts.length)),
        hosts[(index + 1) % hosts.length]!.id,
      );
  }

  async stop(): Promise<void> {
    for (const timer of this.#timers) clearInterval(timer);
    await Promise.all(this.hosts.map((host) => host.stop()));
  }
}
