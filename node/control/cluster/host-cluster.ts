/**
 * Applies every change of the cluster's members and secrets to the running daemon. The networks' keys change first,
 * so that a revoked host is cut off before anything else happens. Only the message that tells the revoked host of its
 * revocation is sent before that.
 */

import { clusterFile } from "../../config/data-folder.ts";
import { NodeError } from "../../errors/errors.ts";
import { type AdmissionSnapshot, ClusterKeys } from "../../transport/cluster-keys.ts";
import type { Identity } from "../../transport/identity.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import { familiesHere } from "../../transport/own-addresses.ts";
import type { AuditLog } from "../audit/audit-log.ts";
import type { ControlDeps } from "../deps.ts";
import type { HostVersions } from "../peers/host-versions.ts";
import type { Peers } from "../peers/peers.ts";
import type { Reach } from "../reach/reach.ts";
import type { AllowedHosts } from "./allowed-hosts.ts";
import { Cluster, type Described } from "./cluster.ts";
import { ClusterGossip } from "./gossip.ts";
import { invitationId } from "./invitations.ts";
import { requestMembership, serveJoins } from "./join.ts";
import { isLocal, isPrivate, reachable } from "./reachable.ts";
import { formatToken, parseToken } from "./token.ts";

export type HostClusterDeps = ControlDeps<"hostName" | "clock" | "log"> & {
  dataDir: string;
  identity: Identity;
  audit: Pick<AuditLog, "add">;
};

/** The daemon components that must learn of changes in the cluster. */
export type Attached = {
  network: KeyedNetwork;
  peers: Peers;
  versions: Pick<HostVersions, "refuseJoiner">;
  data: { addresses(): readonly string[]; admit(snapshot: AdmissionSnapshot): void };
  reach: Pick<Reach, "leaveSeats">;
  allowed: Pick<AllowedHosts, "allowAdmin">;
};

/** `relays`: the members through which the joiner reaches this host. The contract's `Invitation` explains the rest. */
export type MadeInvitation = {
  token: string;
  id: string;
  expiresAtMs: number;
  relays?: readonly string[];
  isLocal: boolean;
  isUnplugged?: true;
  isPrivate?: true;
};

const RELAY_ADDRESSES_MAX = 4;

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
  /** The ids of the open invitations, as last sent to the relays. */
  #seated = "";
  #renewal: NodeJS.Timeout | undefined;

  private constructor(deps: HostClusterDeps, cluster: Cluster) {
    this.#deps = deps;
    this.cluster = cluster;
    this.keys = new ClusterKeys(deps.clock, cluster.admission(), cluster.self);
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
      log.error("this host was revoked: to join again, it needs a new key and a new token", { by, reason });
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
    const { network, peers, versions } = attached;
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
      versions,
      allowed: attached.allowed,
      isElsewhere: (host, { addresses }) => runsElsewhere(peers, host, addresses.data),
    });
  }

  /** Tells the other members the addresses of this host. Call it when both of its networks listen. */
  async announce(): Promise<void> {
    await this.cluster.renew(this.#described());
  }

  /** Schedules an announcement of this host's addresses if they have changed. Close changes are batched. */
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
    isAdmin?: true;
  }): Promise<MadeInvitation> {
    const { control } = this.#described().addresses;
    const made = await this.cluster.invite({ ...options, addresses: control });
    const seats = await this.#leaveSeats();
    if (control.length === 0 && seats.length === 0) {
      await this.cluster.withdraw(made.id);
      const reason =
        "this host announces no address, and no member relays for it: invite from another member";
      throw new NodeError("USAGE", { reason });
    }
    // A token has room for only a few addresses. Prefer public ones, which most joining hosts can reach.
    const relays = seats
      .flatMap(({ addresses }) => reachable(addresses))
      .toSorted((one, other) => Number(isPrivate(one)) - Number(isPrivate(other)))
      .slice(0, RELAY_ADDRESSES_MAX);
    const all = [...control, ...relays];
    return {
      ...made,
      token: formatToken({ ...parseToken(made.token), relays }),
      relays: seats
        .filter(({ addresses }) => addresses.some((each) => relays.includes(each)))
        .map(({ host }) => host),
      isLocal: isLocal(all),
      ...(isLocal(all) && familiesHere().size === 0 && { isUnplugged: true }),
      ...(!isLocal(all) && all.every(isPrivate) && { isPrivate: true }),
    };
  }

  /**
   * Joins the cluster that the token `text` names. `adminBy`: the user who wants this host and the inviter to administer
   * each other. Throws TOKEN_INVALID, CLUSTER_ALREADY, JOIN_REFUSED,
   * PEER_UNREACHABLE.
   */
  async join(text: string, { adminBy }: { adminBy?: string } = {}): Promise<void> {
    const { identity, log } = this.#deps;
    const token = parseToken(text);
    this.cluster.refuseJoining(token.cluster);
    const membership = await requestMembership(token, {
      identity,
      log,
      described: this.#described(),
      asksAdmin: adminBy !== undefined,
    });
    await this.cluster.adopt(membership, token);
    if (adminBy !== undefined) await this.#attached?.allowed.allowAdmin(token.inviter, adminBy);
    this.keys.forgetExclusion();
    await this.announce();
  }

  /** Compares the operator's statements with every connected member. */
  async compareOperator(): Promise<void> {
    await this.#gossip?.compareOperator();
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
    if (this.#seated !== this.#invitationIds()) {
      this.#leaveSeats().catch((error: unknown) =>
        this.#deps.log.warn("the open invitations could not be sent to the relays", { error }),
      );
    }
  }

  /** If this host cannot be dialled, tells its relays which invitations are open. Returns the relays that took them. */
  async #leaveSeats(): Promise<{ host: string; addresses: readonly string[] }[]> {
    this.#seated = this.#invitationIds();
    return (await this.#attached?.reach.leaveSeats(this.cluster.invitations())) ?? [];
  }

  #invitationIds(): string {
    return this.cluster.invitations().map(invitationId).join();
  }

  #renewNow(): void {
    this.#renewal = undefined;
    this.announce().catch((error: unknown) =>
      this.#deps.log.warn("this host's addresses could not be announced to the cluster", { error }),
    );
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
