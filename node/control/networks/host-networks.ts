/**
 * Keeps this host in the cluster's networks (NETWORKS.md). Each change of a record, VM, member or link triggers a
 * reconciliation pass. It sets up bridges, LAN attachments, gateways and links, then publishes the result. A host
 * without networks runs only one pass, at startup.
 */

import { isIPv4 } from "node:net";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import {
  cardsOn,
  NAMED_HOSTS_MAX,
  NETWORKS_PROTOCOL,
  type NetworkView,
  networksOfHost,
  type Obstacle,
  type Part,
} from "../../../protocol/networks/records.ts";
import { gatewayOf, isTied, type Liveness, needsLinks, peersOf } from "../../../protocol/networks/roles.ts";
import { overlap } from "../../../protocol/networks/subnets.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { Turns } from "../../../storage/turns.ts";
import type { NodeConfig } from "../../config/config.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { isNetworkAllowed } from "../../config/networks-allowed.ts";
import { hostSigner } from "../../network/host-signer.ts";
import type { Identity } from "../../network/identity.ts";
import type { KeyedNetwork } from "../../network/key-ring.ts";
import { interfaceCalled, routes } from "../../system/interfaces.ts";
import type { Log } from "../../system/log.ts";
import type { Cluster } from "../cluster/cluster.ts";
import type { ClusterView } from "../cluster-view.ts";
import type { LinkPlan, LinkState, NetworkLinks } from "../switch/link-plan.ts";
import { type Care, HostSetup } from "./host/host-setup.ts";
import { NetworkRecords, type OwnRecord } from "./network-records.ts";
import { NetworkUsage, type Usage } from "./network-usage.ts";
import { DOWN_MAX, RECORD_PURPOSE, REMOVED_MAX } from "./signed-record.ts";

export type HostNetworksDeps = {
  identity: Identity;
  network: KeyedNetwork;
  gossip: Pick<ClusterView, "links" | "membership">;
  cluster: Pick<Cluster, "list" | "members" | "onChange">;
  metadata: Pick<Metadata, "domains" | "points">;
  links: NetworkLinks;
  log: Log;
};

/** A user's change. `edit` returns this host's new record. `check` gets the outcome, and throws to undo the change. */
export type Change = {
  edit(own: OwnRecord): Promise<OwnRecord>;
  check?(parts: readonly Part[]): void;
};

/** How often the kernel's state is checked. Every fifth check is thorough. */
const CHECK_EVERY_MS = 2_000;
const THOROUGH_EVERY = 5;
/** How long a newly started host waits to hear from the current gateway before it takes over that role. */
const HEARING_MS = 20_000;
const RIVAL_WAIT_MS = 3_000;
/** Retry delay after this host failed as gateway or LAN uplink. It gives another host time to take the role. */
const RETRY_MS = 30_000;
/** A link counts as down only after this long, so that a new or remade link is not reported. */
const DOWN_AFTER_MS = 10_000;

export class HostNetworks {
  readonly records: NetworkRecords;
  readonly setup: HostSetup;
  readonly #deps: HostNetworksDeps;
  readonly #self: string;
  readonly #networksAllowed: readonly string[] | undefined;
  readonly #usage: NetworkUsage;
  readonly #turns = new Turns();
  /** By network: why and when this host failed as gateway or LAN uplink. */
  readonly #failures = new Map<string, { obstacle: Obstacle; atMs: number }>();
  /** By network: when this host noticed a second gateway that has had the role for longer. */
  readonly #rivalsSinceMs = new Map<string, number>();
  /** The link plans that were last applied, each with the interface index of its bridge. */
  #planned: readonly { plan: LinkPlan; index: number | undefined }[] = [];
  /** The next queued pass over the networks. It also covers all changes that come before it begins. */
  #waiting: { done: Promise<void>; care: Care } | undefined;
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
    this.setup = new HostSetup({
      self,
      dataDir: config.dataDir,
      folder,
      libvirtSockets: config.libvirt.socketFolder,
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
    let checks = 0;
    this.#timer = setInterval(() => {
      checks += 1;
      this.#check({ isThorough: checks % THOROUGH_EVERY === 0 });
    }, CHECK_EVERY_MS).unref();
  }

  /** Stops the periodic checks. Bridges, gateways and links stay. */
  async stop(): Promise<void> {
    this.#isRunning = false;
    clearInterval(this.#timer);
    await this.#turns.idle();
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
    await this.#turns.run(async () => {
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

  #check(care?: Care): void {
    const { parts } = this.records.own();
    if (parts.length > 0 || this.#planned.length > 0 || this.all().length > 0) void this.#settle(care);
  }

  /** Queues a reconciliation pass over the networks, and resolves when it is done. Never rejects. */
  #settle({ isThorough }: Care = { isThorough: false }): Promise<void> {
    if (this.#waiting === undefined) {
      const care = { isThorough };
      const done = this.#turns.run(async () => {
        this.#waiting = undefined;
        if (this.#isRunning) await this.#pass(care);
      });
      this.#waiting = { done, care };
    }
    this.#waiting.care.isThorough ||= isThorough;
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
      const usageOf = await this.#usage.read();
      parts = parts.filter(({ definition }) => usageOf(definition).domains > 0);
    }
    const kept = parts.filter((part) => !this.setup.owesLibvirt(part));
    if (this.setup.hasOthers(kept)) {
      const plans = this.#planned.map(({ plan }) => plan);
      await this.#plan(plans.filter(({ network }) => kept.some(({ id }) => id === network)));
      await this.setup.undoOthers(kept);
    }
    if (care.isThorough) this.#usage.forget();
    const usage = parts.length === 0 ? undefined : await this.#usage.read();
    parts = await inTurn(parts, (part) => this.#withBridge(part, usage!, care));
    const viewOf = ({ id }: Part): NetworkView =>
      this.records.view({ parts, removed }).networks.find((network) => network.id === id)!;
    parts = await inTurn(parts, (part) => this.#withGateway(part, viewOf(part), care));
    if (parts.every(({ gatewaySinceMs }) => gatewaySinceMs === undefined)) await this.setup.endForwarding();
    // Tell the links about the LAN attachment before making it, or they could form a loop through the LAN.
    await this.#plan(parts.flatMap((part) => (part.obstacle ? [] : [this.#planOf(part, viewOf(part))])));
    parts = await inTurn(parts, (part) => this.#withTie(part));
    return { parts, removed };
  }

  /** Returns this host's settings for the network, without the status fields that each pass computes. */
  #partIn({ id, definition, hosts, parts }: NetworkView): Part {
    const { isAttached = false, lan, gatewaySinceMs } = parts.find(({ host }) => host === this.#self) ?? {};
    const added = [...(hosts ?? [])].filter((host) => !definition.hosts?.includes(host)).sort();
    const down = this.links(id)
      .filter(({ state, sinceMs }) => state === "down" && Date.now() - sinceMs > DOWN_AFTER_MS)
      .map(({ peer }) => peer);
    return {
      id,
      definition,
      added: added.slice(0, NAMED_HOSTS_MAX),
      isAttached,
      ...(lan && { lan }),
      ...(gatewaySinceMs !== undefined && { gatewaySinceMs }),
      domains: 0,
      wantsLinks: false,
      down: down.sort().slice(0, DOWN_MAX),
    };
  }

  async #withBridge(part: Part, usage: Usage, care: Care): Promise<Part> {
    const before = this.records.own().parts.find(({ id }) => id === part.id)?.obstacle;
    const obstacle = this.#prohibition(part) ?? (await this.setup.bridge(part, care, before));
    const failure = this.#failures.get(part.id);
    const lasting = failure && performance.now() - failure.atMs < RETRY_MS ? failure.obstacle : undefined;
    const noExit = obstacle ? undefined : ((await this.setup.exitObstacle(part)) ?? lasting);
    const found = {
      ...part,
      ...usage(part.definition),
      ...(obstacle && { obstacle }),
      ...(noExit && { noExit }),
    };
    if (!isTied(found)) await this.setup.untie(found);
    return found;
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
    const noExit = await this.setup.gateway(part, care);
    if (noExit === undefined) return { ...part, gatewaySinceMs: since };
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
    const members = this.#deps.cluster.members().map(({ host }) => host);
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
    for (const part of own.parts) {
      const [role, known] = [roleOf(part), before.find(({ id }) => id === part.id)];
      if (known !== undefined && roleOf(known) === role) continue;
      const hindrance = part.obstacle ?? part.noExit;
      this.#deps.log[hindrance ? "warn" : "info"]("this host's part in a network", {
        network: part.definition.name,
        role,
        ...hindrance,
      });
    }
  }
}

function roleOf(part: Part): string {
  if (part.obstacle !== undefined) return "none";
  if (part.noExit !== undefined) return "bridge only";
  if (part.gatewaySinceMs !== undefined) return "gateway";
  return isTied(part) ? "tied" : "bridge";
}

/** Runs the callback for one network at a time, because all of them change this host's interfaces. */
async function inTurn(parts: readonly Part[], map: (part: Part) => Promise<Part>): Promise<Part[]> {
  const mapped: Part[] = [];
  for (const part of parts) mapped.push(await map(part));
  return mapped;
}
