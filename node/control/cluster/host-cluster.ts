/**
 * Applies every change of the cluster's members and secrets to the running daemon. The networks' keys change first,
 * so that a revoked host is cut off before anything else happens. Only the message that tells the revoked host of its
 * revocation is sent before that.
 */

import { clusterFile } from "../../config/data-folder.ts";
import { NodeError } from "../../errors/errors.ts";
import { type AdmissionSnapshot, ClusterKeys } from "../../network/cluster-keys.ts";
import type { Identity } from "../../network/identity.ts";
import type { KeyedNetwork } from "../../network/key-ring.ts";
import { familiesHere } from "../../network/own-addresses.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import type { AuditLog } from "../audit/audit-log.ts";
import type { Peers } from "../peers/peers.ts";
import { Cluster, type Described } from "./cluster.ts";
import { ClusterGossip } from "./gossip.ts";
import { requestMembership, serveJoins } from "./join.ts";
import { isLocal, reachable } from "./reachable.ts";
import { parseToken } from "./token.ts";

export type HostClusterDeps = {
  dataDir: string;
  hostName: string;
  identity: Identity;
  clock: Clock;
  log: Log;
  audit: Pick<AuditLog, "add">;
};

/** The daemon components that must learn of changes in the cluster. */
export type Attached = {
  network: KeyedNetwork;
  peers: Peers;
  data: { addresses(): readonly string[]; admit(snapshot: AdmissionSnapshot): void };
};

/**
 * How long to wait before this host announces its name and addresses again. If two daemons run with the same key,
 * each replaces what the other has announced. Without the wait, they would do so without pause.
 */
const RENEW_DELAY_MS = 2_000;

export class HostCluster {
  readonly cluster: Cluster;
  readonly keys: ClusterKeys;
  readonly #deps: HostClusterDeps;
  #attached: Attached | undefined;
  #gossip: ClusterGossip | undefined;
  #renewal: NodeJS.Timeout | undefined;

  private constructor(deps: HostClusterDeps, cluster: Cluster) {
    this.#deps = deps;
    this.cluster = cluster;
    this.keys = new ClusterKeys(deps.clock, cluster.admission());
  }

  /** Reads this host's cluster from the data folder. Throws CLUSTER_FILE_EXPOSED, CLUSTER_FILE_CORRUPT. */
  static async load(deps: HostClusterDeps): Promise<HostCluster> {
    const { dataDir, identity, clock, log, audit } = deps;
    const cluster = await Cluster.load({ file: clusterFile(dataDir), identity, clock, log, audit });
    if (cluster.id === undefined) log.info("no cluster: this host is alone until `sojourn join`");
    else log.info("cluster", { cluster: cluster.id, members: cluster.members().length });
    const revoked = cluster.list()?.revoked().get(cluster.self);
    if (revoked !== undefined) {
      const { by, reason } = revoked;
      log.error("this host was revoked: it comes back with a new key and a new token only", { by, reason });
    }
    return new HostCluster(deps, cluster);
  }

  /**
   * The keys and hosts that the data process admits. Invitations are left out, because new hosts join through
   * the control process.
   */
  snapshot(): AdmissionSnapshot {
    return { ...this.cluster.admission(), invitations: [] };
  }

  /**
   * Gives `peers` the members' names and addresses. Call it before the data process starts, which needs them
   * at once.
   */
  introduce(peers: Attached["peers"]): void {
    const revoked = this.cluster.list()?.revoked();
    // If this host itself was revoked, the members refuse its connections, and would look dead to it. So act as if
    // this host had no peers.
    const others = revoked?.has(this.cluster.self) ? [] : this.cluster.members();
    peers.setMembers(
      others.filter(({ host }) => host !== this.cluster.self),
      { names: [...this.cluster.members(), ...(revoked?.values() ?? [])] },
    );
  }

  /**
   * Connects the cluster to the daemon's other components, so that they follow its changes. Call it before the network
   * starts.
   */
  async attach(attached: Attached): Promise<void> {
    const { network, peers } = attached;
    const { log, audit } = this.#deps;
    const { cluster, keys } = this;
    this.#attached = attached;
    this.#act();
    const gossip = new ClusterGossip({ cluster, keys, network, log });
    this.#gossip = gossip;
    cluster.onChange(() => {
      const telling = gossip.tellRevoked();
      if (telling === undefined) this.#act();
      else void telling.then(() => this.#act());
      this.announceSoon();
    });
    await gossip.start();
    await serveJoins(network, {
      cluster,
      log,
      audit,
      isElsewhere: (host, { addresses }) => runsElsewhere(peers, host, addresses.data),
    });
  }

  /** Tells the other members the addresses of this host. Call it when both of its networks listen. */
  async announce(): Promise<void> {
    await this.cluster.renew(this.#described());
  }

  /** Tells the other members this host's addresses, if they have changed. Several changes at once are told together. */
  announceSoon(): void {
    this.#renewal ??= setTimeout(() => this.#renewNow(), RENEW_DELAY_MS).unref();
  }

  /**
   * Makes a token with which other hosts can join the cluster. Throws CLUSTER_NONE, and USAGE when no other
   * host could reach this one.
   */
  async invite(options: {
    expiresMs: number;
    uses: number;
    madeBy?: string;
  }): Promise<{ token: string; id: string; expiresAtMs: number; isLocal: boolean; isUnplugged?: true }> {
    const { control } = this.#described().addresses;
    if (control.length === 0) {
      throw new NodeError("USAGE", { reason: "this host announces no address: invite from another member" });
    }
    const invitation = await this.cluster.invite({ ...options, addresses: control });
    const isOnlyLocal = isLocal(control);
    const isUnplugged = isOnlyLocal && familiesHere().size === 0;
    return { ...invitation, isLocal: isOnlyLocal, ...(isUnplugged && { isUnplugged }) };
  }

  /**
   * Joins the cluster that the token `text` names. Throws TOKEN_INVALID, CLUSTER_ALREADY, JOIN_REFUSED,
   * PEER_UNREACHABLE.
   */
  async join(text: string): Promise<void> {
    const { identity, log } = this.#deps;
    const token = parseToken(text);
    this.cluster.refuseJoining(token.cluster);
    const membership = await requestMembership(token, { identity, log, described: this.#described() });
    await this.cluster.adopt(membership, token);
    await this.announce();
  }

  /** Returns the connected members whose version does not know operators' keys. */
  async unaware(): Promise<string[]> {
    return (await this.#gossip?.unaware()) ?? [];
  }

  /** Stops gossip, and waits until the cluster's files are written. Call it when the network has stopped. */
  async stop(): Promise<void> {
    clearTimeout(this.#renewal);
    await this.#gossip?.stop();
    await this.cluster.close();
    // Clear the timer again, because the last change may have started it anew.
    clearTimeout(this.#renewal);
  }

  #act(): void {
    if (this.#attached === undefined) return;
    const { network, peers, data } = this.#attached;
    this.keys.update(this.cluster.admission());
    network.recheck();
    data.admit(this.snapshot());
    this.introduce(peers);
  }

  #renewNow(): void {
    this.#renewal = undefined;
    this.announce().catch((error: unknown) => this.#deps.log.warn("our addresses were not told", { error }));
  }

  #described(): Described {
    const { network, data } = this.#attached ?? {};
    const addresses = {
      control: reachable(network?.addresses() ?? []),
      data: reachable(data?.addresses() ?? []),
    };
    return { name: this.#deps.hostName, addresses };
  }
}

/** Whether a daemon with this host's key answers at other addresses than `known`. If so, the host's key was copied. */
async function runsElsewhere(peers: Peers, host: string, known: readonly string[]): Promise<boolean> {
  try {
    const { dataAddresses } = await peers.factsOf(host);
    return !reachable(dataAddresses).some((address) => known.includes(address));
  } catch {
    return false;
  }
}
