/**
 * Keeps this host in the cluster's networks (NETWORKS.md). Each change of a record, VM, member, link, interface or
 * probe triggers a reconciliation pass. It sets up bridges, LAN attachments, gateways and links, then publishes the
 * result. A host without networks runs only one pass, at startup.
 */

import { isIPv4 } from "node:net";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import {
  cardsOn,
  type Guest,
  NAMED_HOSTS_MAX,
  NETWORKS_PROTOCOL,
  type NetworkView,
  networksOfHost,
  type Obstacle,
  type Part,
} from "../../../protocol/networks/records.ts";
import { reservationsOf } from "../../../protocol/networks/reservations.ts";
import {
  gatewayOf,
  hasStandIn,
  hindranceOf,
  isStranded,
  isTied,
  type Liveness,
  mayBeGateway,
  needsLinks,
  peersOf,
} from "../../../protocol/networks/roles.ts";
import { overlap } from "../../../protocol/networks/subnets.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { NodeConfig } from "../../config/config.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { parseListen } from "../../config/listen.ts";
import { isNetworkAllowed } from "../../config/networks-allowed.ts";
import { interfaceCalled, routes } from "../../system/interfaces.ts";
import type { Log } from "../../system/log.ts";
import { hostSigner } from "../../transport/host-signer.ts";
import type { Identity } from "../../transport/identity.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import { ipOf } from "../../transport/own-addresses.ts";
import type { AuditLog } from "../audit/audit-log.ts";
import type { Cluster } from "../cluster/cluster.ts";
import type { ClusterView } from "../cluster-view.ts";
import type { LinkPlan, LinkState, NetworkLinks } from "../switch/link-plan.ts";
import { faultOf, type OrphanedCard, orphanedCards } from "./guest-faults.ts";
import { type Care, HostSetup } from "./host/host-setup.ts";
import { InterfaceNews } from "./host/kernel-news.ts";
import { NetworkRecords, type OwnRecord } from "./network-records.ts";
import { NetworkUsage, type Usage, usageOn } from "./network-usage.ts";
import { NetworkProbes } from "./probes/network-probes.ts";
import { DOWN_MAX, RECORD_PURPOSE, REMOVED_MAX } from "./signed-record.ts";

export type HostNetworksDeps = {
  identity: Identity;
  network: KeyedNetwork;
  gossip: Pick<ClusterView, "links" | "membership" | "reach">;
  cluster: Pick<Cluster, "list" | "members" | "onChange">;
  metadata: Pick<Metadata, "domains" | "points">;
  links: NetworkLinks;
  audit: Pick<AuditLog, "add">;
  nameOf(host: string): string;
  log: Log;
};

/** A user's change. `edit` returns this host's new record. `check` gets the outcome, and throws to undo the change. */
export type Change = {
  edit(own: OwnRecord): Promise<OwnRecord>;
  check?(parts: readonly Part[]): void;
};

/** The probes run at each tick. */
const TICK_MS = 1_000;
/** After an event, passes follow each other quickly for a while, because the waits below may end. */
const ALERT = { ticks: 24, everyTicks: 2 };
const THOROUGH_EVERY_TICKS = 10;
/** How long a newly started host waits to hear from the current gateway before it takes over that role. */
const HEARING_MS = 20_000;
const RIVAL_WAIT_MS = 3_000;
/** Retry delay after this host failed as gateway or LAN uplink. It gives another host time to take the role. */
const RETRY_MS = 30_000;
/** A link counts as down only after this long, so that a new or remade link is not reported. */
const DOWN_AFTER_MS = 8_000;

export class HostNetworks {
  readonly records: NetworkRecords;
  readonly setup: HostSetup;
  readonly #deps: HostNetworksDeps;
  readonly #self: string;
  readonly #networksAllowed: readonly string[] | undefined;
  readonly #usage: NetworkUsage;
  readonly #hostName: string;
  readonly #probes: NetworkProbes;
  readonly #queue = new SerialQueue();
  /** By network: why and when this host failed as gateway or LAN uplink. */
  readonly #failures = new Map<string, { obstacle: Obstacle; atMs: number }>();
  /** By network: when this host noticed a second gateway that has had the role for longer. */
  readonly #rivalsSinceMs = new Map<string, number>();
  /** The link plans that were last applied, each with the interface index of its bridge. */
  #planned: readonly { plan: LinkPlan; index: number | undefined }[] = [];
  /** The next queued pass over the networks. It also covers all changes that come before it begins. */
  #waiting: { done: Promise<void>; care: Required<Care> } | undefined;
  #news: InterfaceNews | undefined;
  #ticks = 0;
  #alertUntilTick = 0;
  #startedAtMs = 0;
  #timer: NodeJS.Timeout | undefined;
  #isRunning = false;

  constructor(deps: HostNetworksDeps, config: NodeConfig) {
    const { identity, network, gossip, metadata, log } = deps;
    const [self, folder] = [identity.hostId, hostPaths(config.dataDir).networks];
    this.#deps = deps;
    this.#self = self;
    this.#networksAllowed = config.migration.networksAllowed;
    this.#usage = new NetworkUsage(metadata, self);
    gossip.reach.usage.keepForFramesIf(() => this.all().length > 0);
    this.#hostName = config.name;
    this.#probes = new NetworkProbes({ links: (id) => this.links(id), nameOf: deps.nameOf });
    this.setup = new HostSetup({
      self,
      dataDir: config.dataDir,
      folder,
      libvirtSockets: config.libvirt.socketFolder,
      ownPorts: [config.control, config.data].flatMap(({ listen }) => parseListen(listen)?.port ?? []),
      log,
    });
    this.records = new NetworkRecords({
      self,
      file: join(folder, "records.json"),
      sign: hostSigner(identity.privateKey, RECORD_PURPOSE),
      network,
      links: gossip.links,
      membership: gossip.membership,
      log,
      // Another gateway may have stepped down. A thorough pass announces this gateway's MAC address again.
      onNews: () =>
        this.#settle({ isThorough: this.records.own().parts.some((part) => part.gatewaySinceMs) }),
    });
  }

  /** Brings the networks' bridges back. Call it before the network starts, and before any VM can be started. */
  async start(): Promise<void> {
    const { gossip, cluster, links } = this.#deps;
    await this.records.serve();
    this.#startedAtMs = performance.now();
    this.#isRunning = true;
    await this.#settle({ isThorough: true });
    gossip.membership.onChange(() => this.#check());
    cluster.onChange(() => this.#check());
    links.onChange(() => this.#check({ isThorough: true }));
    this.#deps.network.onConnection(() => links.retry());
    this.#timer = setInterval(() => this.#tick(), TICK_MS).unref();
  }

  /** Stops the periodic checks. Bridges, gateways and links stay. */
  async stop(): Promise<void> {
    this.#isRunning = false;
    clearInterval(this.#timer);
    await this.#queue.idle();
    this.#probes.keepOnly([]);
    this.#news?.close();
    this.#news = undefined;
    await this.records.stop();
  }

  /** Call this when a VM of this host has changed. */
  changed(): void {
    this.#usage.forget();
    this.#check();
  }

  /** The cluster's networks, the oldest first. */
  all(): NetworkView[] {
    return this.records.view().networks;
  }

  links(network: string): LinkState[] {
    return this.#deps.links.states().filter((link) => link.network === network);
  }

  /** Returns the cards of this host's VMs that the removal of a network has left without a bridge. */
  async orphans(): Promise<OrphanedCard[]> {
    const { parts, removed } = this.records.own();
    if (removed.length === 0) return [];
    const bridges = parts.map(({ definition }) => definition.name);
    return orphanedCards((await this.#usage.read()).cards, {
      bridges,
      taps: this.setup.ports.orphans(bridges),
    });
  }

  /** Whether a VM of this host has a card that names the bridge itself, and not a libvirt network. */
  async hasCardOn(bridge: string): Promise<boolean> {
    // Settings that were read from libvirt are stored without a notice.
    this.#usage.forget();
    return (await this.#usage.read()).cards.some(({ network }) => network === `bridge:${bridge}`);
  }

  /** Returns the IPv4 addresses that the other members announce. */
  memberAddresses(): { host: string; ip: string }[] {
    const { cluster, gossip } = this.#deps;
    return cluster.members().flatMap(({ host }) => {
      const addresses = host === this.#self ? [] : (gossip.membership.view(host)?.addresses ?? []);
      return addresses.map((address) => ({ host, ip: ipOf(address) ?? "" })).filter(({ ip }) => isIPv4(ip));
    });
  }

  /** Tries the way that a link to the host would take. Returns why there is none. */
  whyNoLink(host: string): Promise<string | undefined> {
    return this.#deps.links.tryWay(host);
  }

  /** Whether the host's connection comes from beyond a router, so that the host is probably in another LAN. */
  isBeyondRouter(host: string): boolean {
    const ip = this.#deps.gossip.links.existing(host, NETWORKS_PROTOCOL)?.remoteIp;
    if (ip === undefined || !isIPv4(ip) || ip.startsWith("127.")) return false;
    return !routes().some(({ subnet, router }) => router === undefined && overlap(subnet, `${ip}/32`));
  }

  /** Says which hosts are alive. With `isPatient`, hosts not heard from yet count as alive just after startup. */
  livenessIn(network: string, { isPatient = true } = {}): Liveness {
    const { membership } = this.#deps.gossip;
    const isHearing = isPatient && performance.now() - this.#startedAtMs < HEARING_MS;
    const linked = this.links(network).flatMap(({ peer, state }) => (state === "down" ? [] : [peer]));
    const active = new Set([this.#self, ...membership.active()]);
    return {
      isActive: (host) => active.has(host),
      isThere: (host) =>
        active.has(host) || linked.includes(host) || (isHearing && membership.statusOf(host) === undefined),
    };
  }

  /**
   * Applies a user's change, and rolls it back before publishing if its check fails. Resolves when all reachable
   * members have applied it.
   */
  async change({ edit, check }: Change): Promise<void> {
    await this.#queue.run(async () => {
      const wanted = await edit(this.records.own());
      this.#failures.clear();
      try {
        const own = await this.#realise(wanted, { isThorough: true });
        check?.(own.parts);
        await this.#publish(own);
      } catch (error) {
        await this.#pass({ isThorough: true });
        throw error;
      }
    });
    await Promise.all(this.#deps.gossip.membership.active().map((host) => this.records.compareWith(host)));
  }

  #tick(): void {
    this.#ticks += 1;
    if (this.#news?.take()) this.#check();
    if (this.#probes.tick()) this.#check();
    const isThorough = this.#ticks % THOROUGH_EVERY_TICKS === 0;
    const isAlert = this.#ticks <= this.#alertUntilTick && this.#ticks % ALERT.everyTicks === 0;
    if (isThorough || isAlert) this.#check({ isThorough, isRoutine: true });
  }

  #check(care?: Care): void {
    const { parts } = this.records.own();
    if (parts.length > 0 || this.#planned.length > 0 || this.all().length > 0) void this.#settle(care);
  }

  /** Queues a reconciliation pass over the networks, and resolves when it is done. Never rejects. */
  #settle({ isThorough, isRoutine = false }: Care = { isThorough: false }): Promise<void> {
    if (!isRoutine) this.#alertUntilTick = this.#ticks + ALERT.ticks;
    if (this.#waiting === undefined) {
      const care = { isThorough, isRoutine };
      const done = this.#queue.run(async () => {
        this.#waiting = undefined;
        if (this.#isRunning) await this.#pass(care);
      });
      this.#waiting = { done, care };
    }
    this.#waiting.care.isThorough ||= isThorough;
    this.#waiting.care.isRoutine &&= isRoutine;
    return this.#waiting.done;
  }

  async #pass(care: Care): Promise<void> {
    // Without the records, the networks would look removed, and running VMs would lose their bridges.
    if (this.records.isLost) return;
    try {
      await this.#publish(await this.#realise(this.records.own(), care));
    } catch (error) {
      this.#deps.log.error("this host's bridges and gateways could not be updated", { error });
    }
  }

  /** Configures this host from `wanted` and the other hosts' records. Returns the record that it can then publish. */
  async #realise(wanted: OwnRecord, care: Care): Promise<OwnRecord> {
    const { networks, removed: ended } = this.records.view(wanted);
    const isOurs = (id: string): boolean => wanted.parts.some((part) => part.id === id);
    const removed = [...new Set([...wanted.removed, ...ended.filter(isOurs)])].slice(-REMOVED_MAX);
    let parts = networksOfHost(networks, this.#self).map((network) => this.#partIn(network));
    // A revoked host keeps only the networks that its own VMs are on.
    if (this.#deps.cluster.list()?.revoked().has(this.#self)) {
      const usage = await this.#usage.read();
      parts = parts.filter(({ definition }) => usageOn(usage, definition).cards.length > 0);
    }
    const kept = parts.filter((part) => !this.setup.owesLibvirt(part));
    if (this.setup.hasOthers(kept)) {
      const plans = this.#planned.map(({ plan }) => plan);
      await this.#plan(plans.filter(({ network }) => kept.some(({ id }) => id === network)));
      await this.setup.undoOthers(kept);
    }
    if (care.isThorough) this.#usage.forget();
    const usage = parts.length === 0 ? undefined : await this.#usage.read();
    this.#probes.keepOnly(parts);
    if (parts.length > 0) this.#news ??= new InterfaceNews();
    const knownOf = ({ id }: Part): NetworkView => networks.find((network) => network.id === id)!;
    for (const part of parts) this.setup.noteLeases(knownOf(part));
    parts = await inTurn(parts, (part) => this.#withBridge(withUsage(part, usage!), knownOf(part), care));
    const viewOf = ({ id }: Part): NetworkView =>
      this.records.view({ parts, removed }).networks.find((network) => network.id === id)!;
    parts = await inTurn(parts, (part) => this.#withGateway(part, viewOf(part), care));
    if (parts.every(({ gatewaySinceMs }) => gatewaySinceMs === undefined)) await this.setup.endForwarding();
    // Tell the links about the LAN attachment before making it, or they could form a loop through the LAN.
    await this.#plan(parts.flatMap((part) => (part.obstacle ? [] : [this.#planOf(part, viewOf(part))])));
    parts = await inTurn(parts, (part) => this.#withTie(part));
    parts = await inTurn(parts, async (part) =>
      part.obstacle ? part : { ...part, mtu: await this.setup.keepPorts(part, viewOf(part), care) },
    );
    parts = await inTurn(parts, (part) => this.#withPath(part, knownOf(part), usage!));
    return { parts, removed };
  }

  /** Returns this host's settings for the network, without the status fields that each pass computes. */
  #partIn({ id, definition, hosts, parts }: NetworkView): Part {
    const { isAttached = false, lan, gatewaySinceMs } = parts.find(({ host }) => host === this.#self) ?? {};
    const added = [...(hosts ?? [])].filter((host) => !definition.hosts?.includes(host)).sort();
    const down = this.links(id)
      .filter(({ state, sinceMs }) => state === "down" && Date.now() - sinceMs > DOWN_AFTER_MS)
      .map(({ peer }) => peer);
    const reservations = reservationsOf({ parts });
    return {
      id,
      definition,
      ...(reservations.length > 0 && { reservations }),
      added: added.slice(0, NAMED_HOSTS_MAX),
      isAttached,
      ...(lan && { lan }),
      ...(gatewaySinceMs !== undefined && { gatewaySinceMs }),
      domains: 0,
      wantsLinks: false,
      down: down.sort().slice(0, DOWN_MAX),
    };
  }

  async #withBridge(part: Part, network: NetworkView, care: Care): Promise<Part> {
    const before = this.records.own().parts.find(({ id }) => id === part.id);
    const obstacle = this.#prohibition(part) ?? (await this.setup.bridge(part, care, before?.obstacle));
    const failure = this.#failures.get(part.id);
    const lasting = failure && performance.now() - failure.atMs < RETRY_MS ? failure.obstacle : undefined;
    const noExit = obstacle ? undefined : ((await this.setup.exitObstacle(part)) ?? lasting);
    const found = {
      ...part,
      ...this.#exitFindings(obstacle ? { ...part, obstacle } : part, { network, before }, care),
      ...(obstacle && { obstacle }),
      ...(noExit && { noExit }),
    };
    if (!isTied(found)) await this.setup.untie(found);
    return found;
  }

  /** Looks at this host's own way out. Sets `noExit` if another host should be the exit in its place. */
  #exitFindings(
    part: Part,
    { network, before }: { network: NetworkView; before: Part | undefined },
    { isThorough }: Care,
  ): Partial<Part> {
    const { id, lan, definition } = part;
    const isUnasked = definition.subnet !== undefined && !mayBeGateway(part);
    if (part.obstacle || isUnasked || (lan ?? definition.subnet) === undefined) {
      this.#probes.endExit(id);
      // Publish this as an obstacle, which `status` and `network list` show.
      const reason = "it runs no VM on the network, and was not attached";
      const remedy = `${toType`sojourn network attach ${definition.name}`} there allows it`;
      return isUnasked && needsLinks(part) ? { noExit: { reason, remedy, isUnasked } } : {};
    }
    const watch = this.#probes.exitOf(id, before);
    watch.look(part, network, isThorough);
    const { findings } = watch;
    if (findings.exitFault === undefined || !watch.isSettled) return findings;
    const { isTotal, ...noExit } = findings.exitFault;
    // The last exit stays, because a part of the LAN may still reach it.
    const isReplaced = hasStandIn(network, { self: this.#self, isTotal }, this.livenessIn(id));
    return isReplaced ? { ...findings, noExit } : findings;
  }

  /** Adds what the probes say about the way from this host's bridge, and about each guest. */
  async #withPath(part: Part, network: NetworkView, usage: Usage): Promise<Part> {
    const path = this.#probes.pathOf(part.id);
    path.look(part, network);
    const failed = this.setup.ports.failedOn(part.definition.name);
    const guests = usageOn(usage, part.definition).cards.map((card): Guest => {
      const { name, mac, isRunning } = card;
      const [address, fault] = [path.addressOf(mac), faultOf(card, part, failed)];
      return { name, mac, isRunning, ...(address && { address }), ...(fault && { fault }) };
    });
    // A record that is too long loses its last guests.
    const rankOf = ({ fault, isRunning }: Guest): number => (fault ? 2 : Number(isRunning));
    const found = { ...part, ...path.findings, guests: guests.sort((a, b) => rankOf(b) - rankOf(a)) };
    const dead = path.takeDeadUplink();
    if (dead !== undefined) await this.#replaceUplink(part.id, dead);
    return found;
  }

  /** Cuts a link that leads nowhere. The switch takes another tied host, and the link is made anew. */
  async #replaceUplink(network: string, peer: string): Promise<void> {
    const hasSpare = this.links(network).some(({ state }) => state === "standby");
    // Without the other host's daemon, the link could not be made again.
    if (!hasSpare && !this.livenessIn(network).isActive(peer)) return;
    const plans = this.#planned.map(({ plan }) => plan);
    const without = (plan: LinkPlan): LinkPlan => ({
      ...plan,
      admitted: plan.admitted.filter((host) => host !== peer),
    });
    this.#deps.log.warn("a link is up, but leads to no LAN: it is replaced", {
      peer: this.#deps.nameOf(peer),
    });
    await this.#deps.links.set(plans.map((plan) => (plan.network === network ? without(plan) : plan)));
    await this.#deps.links.set(plans);
  }

  #prohibition({ definition, isAttached }: Part): Obstacle | undefined {
    const refused = cardsOn(definition).find((card) => !isNetworkAllowed(card, this.#networksAllowed));
    if (isAttached || refused === undefined) return undefined;
    return {
      reason: `its migration.networksAllowed does not allow ${refused}`,
      remedy: `${toType`sojourn network attach ${definition.name}`} there adds that host to the network anyway`,
    };
  }

  async #withGateway({ gatewaySinceMs, ...part }: Part, network: NetworkView, care: Care): Promise<Part> {
    // A current gateway gives silent hosts no startup grace period: the previous gateway may be long dead.
    const liveness = this.livenessIn(part.id, { isPatient: gatewaySinceMs === undefined });
    // A reboot resets this host's time as gateway, so that the host which replaced it stays the gateway.
    const since = gatewaySinceMs !== undefined && this.setup.isGateway(part) ? gatewaySinceMs : Date.now();
    const parts = network.parts.map((each) =>
      each.host === this.#self && gatewaySinceMs !== undefined ? { ...each, gatewaySinceMs: since } : each,
    );
    const isChosen = gatewayOf({ ...network, parts }, liveness) === this.#self;
    if (isChosen) this.#rivalsSinceMs.delete(part.id);
    else if (!this.#outwaitsRival(part)) {
      await this.setup.endGateway(part);
      return part;
    }
    const noExit = await this.setup.gateway(part, network, care);
    if (noExit === undefined) return { ...part, ...this.setup.gatewayFacts(part), gatewaySinceMs: since };
    await this.setup.endGateway(part);
    return this.#failed(part, noExit);
  }

  /** Wait before stepping down: another gateway that has just rebooted is seen alive before its new record arrives. */
  #outwaitsRival(part: Part): boolean {
    if (part.obstacle || part.noExit || !this.setup.isGateway(part)) return false;
    const sinceMs = this.#rivalsSinceMs.get(part.id) ?? performance.now();
    this.#rivalsSinceMs.set(part.id, sinceMs);
    return performance.now() - sinceMs < RIVAL_WAIT_MS;
  }

  async #withTie(part: Part): Promise<Part> {
    const noExit = isTied(part) ? await this.setup.tie(part) : undefined;
    if (noExit === undefined) return part;
    await this.setup.untie(part);
    return this.#failed(part, noExit);
  }

  #failed(part: Part, noExit: Obstacle): Part {
    this.#failures.set(part.id, { obstacle: noExit, atMs: performance.now() });
    return { ...part, noExit };
  }

  #planOf(part: Part, network: NetworkView): LinkPlan {
    const { id, definition } = part;
    const members = isStranded(part) ? [] : this.#deps.cluster.members().map(({ host }) => host);
    const admitted = members.filter((host) => host !== this.#self && (network.hosts?.has(host) ?? true));
    return {
      network: id,
      name: definition.name,
      bridge: definition.name,
      cardNetworks: cardsOn(definition),
      isTied: isTied(part),
      admitted,
      peers: peersOf(network, this.#self).filter((host) => admitted.includes(host)),
      isNeeded: needsLinks(part),
    };
  }

  async #plan(plans: readonly LinkPlan[]): Promise<void> {
    const planned = plans.map((plan) => ({ plan, index: interfaceCalled(plan.bridge)?.index }));
    // A recreated bridge has lost its tap devices. Omit its network once, so that the taps are recreated too.
    const intact = planned.filter(({ plan, index }) =>
      this.#planned.every((before) => before.plan.network !== plan.network || before.index === index),
    );
    if (intact.length < planned.length) await this.#deps.links.set(intact.map(({ plan }) => plan));
    if (plans.length > 0) await this.setup.noteSwitch({ isWanted: true });
    await this.#deps.links.set(plans);
    if (plans.length === 0) await this.setup.noteSwitch({ isWanted: false });
    this.#planned = planned;
  }

  async #publish(own: OwnRecord): Promise<void> {
    const before = this.records.own().parts;
    await this.records.publish(own);
    this.#auditGateways(before, own.parts);
    for (const part of own.parts) {
      const [role, known] = [roleOf(part), before.find(({ id }) => id === part.id)];
      const [fault, knownFault] = [part, known].map((each) => each?.cutOff ?? each?.exitFault);
      const network = part.definition.name;
      if (fault && !knownFault)
        this.#deps.log.warn("a network's way out is broken", { network, reason: fault.reason });
      if (knownFault && !fault) this.#deps.log.info("a network's way out is no longer broken", { network });
      if (known !== undefined && roleOf(known) === role) continue;
      const hindrance = hindranceOf(part);
      this.#deps.log[hindrance ? "warn" : "info"]("this host's part in a network", {
        network,
        role,
        ...hindrance,
      });
    }
  }

  /** No user's command precedes a takeover, but it changes this host's routes and firewall. */
  #auditGateways(before: readonly Part[], after: readonly Part[]): void {
    const caller = { kind: "host", host: this.#self, name: this.#hostName } as const;
    const record = (change: string, parts: readonly Part[], others: readonly Part[]): void => {
      for (const { id, definition, gatewaySinceMs } of parts) {
        if (!gatewaySinceMs || others.some((other) => other.id === id && other.gatewaySinceMs)) continue;
        const parameters = { network: definition.name, subnet: definition.subnet };
        this.#deps.audit.add({
          at: new Date().toISOString(),
          caller,
          from: "local",
          change,
          parameters,
          result: "done",
        });
      }
    };
    record("begin-gateway", after, before);
    record("end-gateway", before, after);
  }
}

function withUsage(part: Part, usage: Usage): Part {
  const { cards, hasReplicas } = usageOn(usage, part.definition);
  const isSpareGateway = part.isAttached && part.definition.subnet !== undefined;
  return {
    ...part,
    guests: cards.map(({ name, mac, isRunning }) => ({ name, mac, isRunning })),
    domains: new Set(cards.map(({ name }) => name)).size,
    wantsLinks: cards.length > 0 || hasReplicas || isSpareGateway,
  };
}

function roleOf(part: Part): string {
  if (part.obstacle !== undefined) return "none";
  if (hindranceOf(part) !== undefined) return "bridge only";
  if (part.gatewaySinceMs !== undefined) return "gateway";
  return isTied(part) ? "tied" : "bridge";
}

/** Runs the callback for one network at a time, because all of them change this host's interfaces. */
async function inTurn(parts: readonly Part[], map: (part: Part) => Promise<Part>): Promise<Part[]> {
  const mapped: Part[] = [];
  for (const part of parts) mapped.push(await map(part));
  return mapped;
}
