/**
 * Tracks which hosts of the cluster are alive and where the VMs are; hosts learn both by gossip. This file builds and
 * starts the components that do so, and the rest of the daemon uses them directly.
 */

import { join } from "node:path";
import { LAN, type MembershipConfig, WAN } from "../../protocol/membership/config.ts";
import type { HostDescription } from "../../protocol/membership/messages.ts";
import { hostNameOrId } from "../../protocol/names.ts";
import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { NodeConfig } from "../config/config.ts";
import type { MeetingSide } from "../ipc/meeting-side.ts";
import type { Log } from "../system/log.ts";
import { hostSigner, hostVerifier } from "../transport/host-signer.ts";
import type { Identity } from "../transport/identity.ts";
import { verifyByHost } from "../transport/signing.ts";
import { RELEASE } from "../version.ts";
import { ClusterLabels } from "./labels/cluster-labels.ts";
import { LABELS_PURPOSE } from "./labels/signed-labels.ts";
import type { GossipClock } from "./membership/cluster-clock.ts";
import { HostMembership } from "./membership/host-membership.ts";
import { HostDialBack } from "./peers/dial-back.ts";
import { HostVersions } from "./peers/host-versions.ts";
import { Links } from "./peers/links.ts";
import { Peers } from "./peers/peers.ts";
import { Redial } from "./peers/redial.ts";
import { HostPlacements } from "./placement/host-placements.ts";
import { Reach } from "./reach/reach.ts";
import type { MeetingNetwork } from "./reach/reach-deps.ts";

export type GossipDeps = {
  identity: Identity;
  network: MeetingNetwork;
  metadata: Metadata;
  clock: GossipClock;
  log: Log;
  describe(): Promise<HostDescription>;
  /** Opens a data connection to a host that requested a dial-back. `nonce` identifies that host's request. */
  dialBulk(address: string, nonce: string): Promise<void>;
  /** The data process's side of hole punching and relaying. */
  dataMeetings(): MeetingSide;
  dataAddresses(): readonly string[];
};

const TIMINGS: Record<NodeConfig["membership"]["timings"], MembershipConfig> = { lan: LAN, wan: WAN };
const ASK_TIMEOUT_MIN_MS = 3_000;
export const MEMBERSHIP_PURPOSE = "sojourn membership 1";

export class ClusterView {
  readonly links: Links;
  readonly membership: HostMembership;
  readonly placements: HostPlacements;
  readonly labels: ClusterLabels;
  readonly peers: Peers;
  readonly versions: HostVersions;
  readonly dialBack: HostDialBack;
  readonly redial: Redial;
  readonly reach: Reach;
  readonly #network: MeetingNetwork;

  constructor(deps: GossipDeps, config: NodeConfig) {
    const { identity, network, metadata, clock, log, describe } = deps;
    const { hostId: self, privateKey } = identity;
    const timings = TIMINGS[config.membership.timings];
    // Longest time that a dial may take. A host that needs more time to answer counts as dead anyway.
    const dialTimeoutMs = timings.probeIntervalMs + 2 * timings.probeTimeoutMs;
    this.links = new Links({ network, clock }, { dialTimeoutMs });
    this.peers = new Peers({ links: this.links, clock, log, refuse: (host) => this.versions.refuse(host) });
    this.#network = network;
    this.membership = new HostMembership(
      {
        self,
        network,
        links: this.links,
        clock,
        log,
        describe,
        sign: hostSigner(privateKey, MEMBERSHIP_PURPOSE),
        verify: hostVerifier(verifyByHost, MEMBERSHIP_PURPOSE),
      },
      { config: timings, incarnationFile: join(config.dataDir, "incarnation") },
    );
    this.placements = new HostPlacements(
      {
        self,
        hostName: hostNameOrId(self, config.name),
        metadata,
        membership: this.membership,
        network,
        links: this.links,
        clock,
        log,
        // Sign membership records without an additional label. They begin with a label of their own, so the signature
        // is valid for no other kind of record.
        sign: hostSigner(privateKey),
        verify: verifyByHost,
      },
      { exchangeEveryMs: config.membership.placementExchangeMs, openTimeoutMs: dialTimeoutMs },
    );
    this.labels = this.#buildLabels(deps);
    this.versions = this.#buildVersions(log, config);
    const members = (): string[] => this.peers.views().map(({ host }) => host);
    this.reach = new Reach(
      {
        network,
        links: this.links,
        clock,
        log,
        members,
        data: () => deps.dataMeetings(),
        dataAddresses: () => deps.dataAddresses(),
        nameOf: (host) => this.peers.nameOf(host),
        viewOf: (host) => this.membership.view(host),
      },
      {
        relay: config.relay,
        usageFile: join(config.dataDir, "relayed.json"),
        dialTimeoutMs,
        askTimeoutMs: Math.max(ASK_TIMEOUT_MIN_MS, timings.probeIntervalMs),
      },
    );
    this.membership.onChange(({ host, from, to }) => {
      if (from !== to && (to === "suspect" || to === "dead")) this.reach.doubt(host);
      const view = to === undefined ? undefined : this.membership.view(host);
      if (view !== undefined) this.peers.learn(host, view);
    });
    const active = (): string[] => this.membership.active();
    this.dialBack = new HostDialBack({
      self,
      peers: this.peers,
      links: this.links,
      active,
      dialBulk: (address, nonce) => deps.dialBulk(address, nonce),
    });
    this.links.summonBy(this.dialBack.summon);
    this.redial = new Redial(
      {
        network,
        links: this.links,
        active,
        isMember: (host) => this.membership.isMember(host),
        members,
        reach: this.reach,
      },
      config.discovery,
    );
    let known: readonly string[] = [];
    this.peers.watchHosts((hosts) => {
      this.membership.setMembers(hosts.filter((host) => host !== self));
      for (const host of known) if (!hosts.includes(host)) this.placements.forget(host);
      known = hosts;
    });
  }

  /**
   * Registers the handlers of other hosts' gossip. Call it before the network starts, so that no connection finds
   * them missing.
   */
  async serve(): Promise<void> {
    await this.versions.serve(this.#network);
    await this.membership.serve();
    await this.placements.serve();
    await this.labels.start();
    await this.reach.serve();
  }

  /** Starts the gossip. Call it when the network listens and the member list was read. */
  async start(): Promise<void> {
    this.versions.start();
    await this.placements.start();
    await this.membership.start();
    this.redial.start();
    this.reach.start();
  }

  async stop(): Promise<void> {
    this.redial.stop();
    this.reach.stop();
    await this.membership.stop();
    await this.placements.stop();
    await this.labels.stop();
  }

  #buildVersions(log: Log, { name, dataDir }: NodeConfig): HostVersions {
    const { links, membership } = this;
    return new HostVersions(
      { own: { ...RELEASE, name }, links, membership, log, nameOf: (host) => this.peers.nameOf(host) },
      join(dataDir, "refused-versions.json"),
    );
  }

  #buildLabels({ identity, network, metadata, clock, log }: GossipDeps): ClusterLabels {
    return new ClusterLabels({
      self: identity.hostId,
      sign: hostSigner(identity.privateKey, LABELS_PURPOSE),
      metadata,
      network,
      log,
      links: this.links,
      membership: this.membership,
      wallMs: () => clock.wallMs(),
      ownerOf: (domain) => this.placements.view(domain)?.claim.host,
    });
  }
}
