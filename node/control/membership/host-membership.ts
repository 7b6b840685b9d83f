/**
 * Finds out which members of the cluster are alive: connects the state machine of `protocol/membership` to the network,
 * the clock and this host's key, and reports its view to the rest of the daemon.
 *
 * This view never starts a VM. Users see that a host is *suspect*, and no VM can be migrated to a *dead* one.
 */

import { randomBytes } from "node:crypto";
import { readFile } from "node:fs/promises";
import { ProtocolError } from "../../../protocol/errors.ts";
import type { MembershipConfig } from "../../../protocol/membership/config.ts";
import {
  ADDRESS_LENGTH_MAX,
  ADDRESSES_MAX,
  HOST_NAME_LENGTH_MAX,
  MEMBERSHIP_PROTOCOL,
} from "../../../protocol/membership/limits.ts";
import type { Member } from "../../../protocol/membership/member-table.ts";
import {
  initial,
  type MembershipContext,
  type MembershipEffect,
  type MembershipEvent,
  type MembershipState,
  step,
} from "../../../protocol/membership/membership.ts";
import type { HostDescription, MemberRecord, MemberStatus } from "../../../protocol/membership/messages.ts";
import { areTwins } from "../../../protocol/membership/twins.ts";
import { decodeMessage, encodeMessage } from "../../../protocol/membership/wire.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";
import type { HostSigner, HostVerifier } from "../../transport/host-signer.ts";
import type { Network } from "../../transport/network.ts";
import type { Links } from "../peers/links.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import { PeerChannels } from "../peers/peer-channels.ts";
import type { GossipClock } from "./cluster-clock.ts";

export type HostMembershipDeps = {
  self: string;
  network: Network;
  links: Links;
  clock: GossipClock;
  log: Log;
  sign: HostSigner;
  verify: HostVerifier;
  /** Returns what this host tells the others about itself now, such as its name, addresses and free space. */
  describe(): Promise<HostDescription>;
};

export type HostMembershipOptions = { config: MembershipConfig; incarnationFile: string };

/** What this host knows about another member. */
export type MemberView = {
  host: string;
  name: string;
  status: MemberStatus;
  incarnation: number;
  /** Changes with each start of the member's daemon. */
  life: string;
  addresses: readonly string[];
  freeBytes: number;
  domainCount: number;
  rttMs: number | undefined;
  /** The hosts that claim that this member is suspect or dead. */
  accusers: readonly string[];
  /**
   * `sinceMs`: when the member got its current status in this host's view. `heardAtMs`: when it last received a message
   * from the member itself. Both in the time of `clock.nowMs()`.
   */
  sinceMs: number;
  heardAtMs: number | undefined;
};

export type MembershipChange = { host: string; from: MemberStatus | undefined; to: MemberStatus | undefined };

/** How many members to contact at startup among those that gossip has not mentioned. Later it is one at a time. */
const SEEDS_AT_ONCE = 3;
const SEEK_EVERY_MS = 2_000;
const SEEK_SOON_MS = 1_000;
/**
 * How often this host checks whether its name, addresses or free space have changed. If so, it gossips them.
 */
const DESCRIBE_EVERY_MS = 10_000;
const FREE_BYTES_STEP = 0.05;
const FUTURE_INCARNATION_MS = 24 * 60 * 60_000;
const TWIN_EVERY_MS = 60_000;
/**
 * Maximum number of membership messages that are read from one host in a second. Honest hosts stay far below this. In
 * an idle cluster, a host receives only a few messages from all others together; if much changes, a few from each
 * host.
 */
const FRAMES_PER_SECOND_MAX = 500;

export class HostMembership {
  readonly #deps: HostMembershipDeps;
  readonly #options: HostMembershipOptions;
  readonly #state: MembershipState;
  readonly #channels: PeerChannels;
  readonly #offences: OffenceLog;
  readonly #timers = new Map<string, NodeJS.Timeout>();
  readonly #heard = new Map<string, number>();
  readonly #twins = new TwinAddresses();
  readonly #listeners = new Set<(change: MembershipChange) => void>();
  readonly #left = Promise.withResolvers<void>();
  #members: ReadonlySet<string> = new Set();
  #described: HostDescription | undefined;
  #intervals: NodeJS.Timeout[] = [];
  #seeking: NodeJS.Timeout | undefined;
  readonly #queue = new SerialQueue();
  #saidTwinAtMs = Number.NEGATIVE_INFINITY;
  #isStopped = false;

  constructor(deps: HostMembershipDeps, options: HostMembershipOptions) {
    const { self, network, links, log } = deps;
    const { config } = options;
    this.#deps = deps;
    this.#options = options;
    this.#state = initial({ self, config });
    this.#offences = new OffenceLog(log, "membership");
    this.#channels = new PeerChannels(
      { network, links, log },
      {
        protocol: MEMBERSHIP_PROTOCOL,
        isMember: (host) => this.#members.has(host),
        onFrame: (host, frame) => this.#receive(host, frame),
        onOpen: (host) => this.#step({ type: "connected", host }),
        onLost: (host) => this.#step({ type: "unreachable", host }),
        openTimeoutMs: 2 * config.probeIntervalMs + config.probeTimeoutMs,
        framesPerSecondMax: FRAMES_PER_SECOND_MAX,
        queueFramesMax: 64,
        queueSizeMax: 1 << 20,
      },
    );
  }

  /** Registers the handler of other hosts' membership messages. Call it before the network starts. */
  async serve(): Promise<void> {
    await this.#channels.serve();
  }

  /**
   * Starts to gossip. Call it when the network listens, because this host then tells the others its
   * addresses.
   */
  async start(): Promise<void> {
    const { clock } = this.#deps;
    const { incarnationFile } = this.#options;
    const former = (await readIncarnation(incarnationFile)) + 1;
    clock.heard?.(() => former);
    // Other hosts tell this host's newer messages from older ones by its incarnation number. So the new number must
    // be higher than the stored one. But a stored number far in the future came from a wrong clock. Ignore such a
    // number, because other hosts would refuse it.
    const incarnation = this.#isFuture(former) ? clock.wallMs() : Math.max(clock.wallMs(), former);
    await this.#save(incarnation);
    const description = await this.#describe();
    this.#described = description;
    this.#step({ type: "start", incarnation, life: randomBytes(8).toString("hex"), description });
    this.#seek(SEEDS_AT_ONCE);
    this.#intervals = [
      setInterval(() => this.#seek(1), SEEK_EVERY_MS),
      setInterval(() => void this.announce(), DESCRIBE_EVERY_MS),
    ];
  }

  /**
   * Sets the cluster's members, without this host. Messages from or about hosts that are not among them are
   * ignored.
   */
  setMembers(hosts: Iterable<string>): void {
    const next = new Set(hosts);
    const gone = [...this.#members].filter((host) => !next.has(host));
    const isNews = [...next].some((host) => !this.#members.has(host));
    this.#members = next;
    for (const host of gone) {
      this.#heard.delete(host);
      this.#twins.forget(host);
      this.#step({ type: "remove", host });
      this.#channels.drop(host);
    }
    if (!isNews) return;
    // If no peer is known to be alive, contact members at once. Otherwise wait for gossip about a new member,
    // so that not all hosts dial it at the same moment.
    if (this.#state.table.active.length === 0) this.#seek(SEEDS_AT_ONCE);
    else this.#seekSoon();
  }

  isMember(host: string): boolean {
    return host === this.#deps.self || this.#members.has(host);
  }

  /** Gossips this host's name, addresses and free space, if they have changed. Never rejects. */
  async announce(): Promise<void> {
    try {
      const description = await this.#describe();
      const isNews = this.#described === undefined || !isAlike(description, this.#described);
      if (!isNews && !this.#isFuture(this.incarnation)) return;
      this.#described = description;
      this.#step({ type: "announce", description });
    } catch (error) {
      this.#deps.log.warn(
        "this host's name, addresses and free space could not be collected for the cluster",
        { error },
      );
    }
  }

  /** The state of every other member that this host has heard of. */
  views(): MemberView[] {
    return [...this.#state.table.members()].map((member) => this.#viewOf(member));
  }

  view(host: string): MemberView | undefined {
    const member = this.#state.table.get(host);
    return member && this.#viewOf(member);
  }

  #viewOf({ host, update, rttMs, sinceMs }: Member): MemberView {
    return {
      host,
      name: update.record.name,
      status: update.status,
      incarnation: update.record.incarnation,
      life: update.record.life,
      addresses: update.record.addresses,
      freeBytes: update.record.freeBytes,
      domainCount: update.record.domainCount,
      rttMs,
      accusers: update.accusations.map(({ from }) => from),
      sinceMs,
      heardAtMs: this.#heard.get(host),
    };
  }

  /**
   * When this host last received a message from the member itself, in the time of `clock.nowMs()`; undefined if it
   * never did.
   */
  heardAtMs(host: string): number | undefined {
    return this.#heard.get(host);
  }

  statusOf(host: string): MemberStatus | undefined {
    return this.#state.table.get(host)?.update.status;
  }

  /**
   * Whether two daemons run with the key of `host`, for example on copies of one data folder. Both then believe that
   * they own the same VMs. `host` may be this host.
   */
  isTwice(host: string): boolean {
    const { table, lives } = this.#state;
    const heard = host === this.#deps.self ? lives : table.get(host)?.lives;
    return heard !== undefined && areTwins(heard, this.#deps.clock.nowMs());
  }

  /** The addresses that the two daemons with the key of `host` have announced. */
  twinAddresses(host: string): readonly string[] {
    return this.#twins.of(host, host === this.#deps.self ? this.#state.own?.record : undefined);
  }

  /** Returns the hosts that are alive or suspect. Gossip goes to these. */
  active(): string[] {
    return this.#state.table.active.map(({ host }) => host);
  }

  get incarnation(): number {
    return this.#state.own?.record.incarnation ?? 0;
  }

  /** Calls `listener` after each change of a member's state. Returns a function that removes the listener. */
  onChange(listener: (change: MembershipChange) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Tells the other hosts that this one leaves. Resolves when they were told, or none can be reached. */
  async leave(): Promise<void> {
    if (this.#state.phase === "idle") return;
    this.#step({ type: "leave" });
    await this.#left.promise;
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    for (const interval of this.#intervals) clearInterval(interval);
    clearTimeout(this.#seeking);
    for (const timer of this.#timers.values()) clearTimeout(timer);
    this.#timers.clear();
    this.#channels.stop();
    await this.#queue.idle();
  }

  #receive(host: string, frame: Uint8Array): void {
    let message: ReturnType<typeof decodeMessage>;
    try {
      message = decodeMessage(frame);
    } catch (error) {
      if (error instanceof ProtocolError) this.#offences.note(host, "malformed", { reason: error.message });
      throw error;
    }
    const { clock } = this.#deps;
    this.#heard.set(host, clock.nowMs());
    if (message === undefined) return;
    const updates = "updates" in message ? message.updates : [];
    for (const { record } of updates) if (this.isMember(record.host)) this.#twins.note(record);
    clock.heard?.(() => Math.max(0, ...updates.map(({ record }) => record.incarnation)));
    this.#step({ type: "received", from: host, message });
  }

  #step(event: MembershipEvent): void {
    if (this.#isStopped) return;
    const [, effects] = step(this.#state, event, this.#context());
    for (const effect of effects) this.#perform(effect);
  }

  #context(): MembershipContext {
    const { clock, sign, verify } = this.#deps;
    return {
      config: this.#options.config,
      nowMs: clock.nowMs(),
      random: Math.random,
      sign,
      verify: (host, bytes, signature) => this.isMember(host) && verify(host, bytes, signature),
      incarnationMax: clock.wallMs() + FUTURE_INCARNATION_MS,
      incarnationNow: clock.wallMs(),
    };
  }

  /**
   * Stores the number. Never rejects, so that a daemon starts on a full disk: if the number is lost, the other hosts
   * still know it, and correct this host with one more message.
   */
  async #save(incarnation: number): Promise<void> {
    await replaceFile(this.#options.incarnationFile, `${incarnation}\n`).catch((error: unknown) =>
      this.#deps.log.warn("the version number of this host's membership record could not be saved", {
        error,
      }),
    );
  }

  #isFuture(incarnation: number): boolean {
    return incarnation > this.#deps.clock.wallMs() + FUTURE_INCARNATION_MS;
  }

  #perform(effect: MembershipEffect): void {
    const { log } = this.#deps;
    switch (effect.type) {
      case "send":
        this.#channels.send(effect.to, encodeMessage(effect.message));
        return;
      case "set-timer":
        this.#setTimer(effect.timer, effect.afterMs);
        return;
      case "changed":
        this.#changed(effect);
        return;
      case "refuted": {
        const { incarnation, by } = effect;
        log.info("this host was doubted, and has answered", { by });
        void this.#queue.run(() => this.#save(incarnation));
        return;
      }
      case "offence": {
        const { kind, ...detail } = effect.offence;
        // Ignore a forged message about a host that is not in the member list: the host may be a new member whose
        // entry has not arrived yet.
        if (effect.offence.kind === "forged" && !this.isMember(effect.offence.host)) return;
        if (effect.offence.kind === "future-dated")
          this.#deps.clock.refused?.(effect.offence.host, effect.offence.incarnation);
        this.#offences.note(effect.peer, kind, detail);
        return;
      }
      case "twin": {
        const nowMs = this.#deps.clock.nowMs();
        if (nowMs - this.#saidTwinAtMs < TWIN_EVERY_MS) return;
        this.#saidTwinAtMs = nowMs;
        log.error(
          "another daemon runs with this host's key: its data folder was copied, and one of the two must be stopped",
        );
        return;
      }
      case "left":
        this.#left.resolve();
        return;
    }
  }

  #setTimer(timer: Extract<MembershipEffect, { type: "set-timer" }>["timer"], afterMs: number): void {
    clearTimeout(this.#timers.get(timer));
    const handle = setTimeout(() => {
      this.#timers.delete(timer);
      this.#step({ type: "timer-fired", timer });
    }, afterMs);
    this.#timers.set(timer, handle);
  }

  #changed({ host, from, to, by }: Extract<MembershipEffect, { type: "changed" }>): void {
    const { log, links } = this.#deps;
    const name = this.#state.table.get(host)?.update.record.name;
    if (from !== to)
      log.info("member", { member: host, name, from: from ?? "unknown", to: to ?? "forgotten", by });
    if (to === "dead" || to === "left") {
      this.#channels.drop(host);
      links.drop(host);
    }
    for (const listener of this.#listeners) listener({ host, from, to });
  }

  /**
   * Contacts up to `count` listed members that no host has mentioned yet: either the cluster has just
   * started, or they are down.
   */
  #seek(count: number): void {
    if (this.#state.phase !== "running") return;
    const unknown = [...this.#members].filter((host) => this.#state.table.get(host) === undefined);
    const seeds = shuffled(unknown).slice(0, count);
    if (seeds.length > 0) this.#step({ type: "join", seeds });
  }

  #seekSoon(): void {
    clearTimeout(this.#seeking);
    this.#seeking = setTimeout(() => this.#seek(1), (0.5 + Math.random()) * SEEK_SOON_MS);
  }

  async #describe(): Promise<HostDescription> {
    const { name, addresses, freeBytes, domainCount } = await this.#deps.describe();
    return {
      name: name.slice(0, HOST_NAME_LENGTH_MAX).toWellFormed(),
      addresses: addresses.filter(({ length }) => length <= ADDRESS_LENGTH_MAX).slice(0, ADDRESSES_MAX),
      freeBytes: Math.max(0, Math.floor(freeBytes)),
      domainCount,
    };
  }
}

function isAlike(one: HostDescription, other: HostDescription): boolean {
  const step = Math.max(one.freeBytes, other.freeBytes) * FREE_BYTES_STEP;
  return (
    one.name === other.name &&
    one.domainCount === other.domainCount &&
    one.addresses.join() === other.addresses.join() &&
    Math.abs(one.freeBytes - other.freeBytes) <= step
  );
}

function shuffled<T>(items: readonly T[]): T[] {
  return items
    .map((item) => ({ item, order: Math.random() }))
    .sort((a, b) => a.order - b.order)
    .map(({ item }) => item);
}

/**
 * Reads this host's incarnation number, by which other hosts tell its newer messages from older ones. A restarted
 * host must use a higher number than ever before, even when its clock went back.
 */
async function readIncarnation(file: string): Promise<number> {
  try {
    const value = Number((await readFile(file, "utf8")).trim());
    return Number.isSafeInteger(value) && value >= 0 ? value : 0;
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return 0;
    throw error;
  }
}

type Seen = { life: string; addresses: readonly string[] };

/**
 * Remembers the addresses that each host's last two daemons have announced. If two machines run with one key, the user
 * can tell them apart by these addresses.
 */
class TwinAddresses {
  /** For each host, its two latest daemons, the newest first. */
  readonly #seen = new Map<string, readonly Seen[]>();

  /** Call this with each record about a member that another member sends. */
  note({ host, life, addresses }: MemberRecord): void {
    const others = (this.#seen.get(host) ?? []).filter((each) => each.life !== life);
    this.#seen.set(host, [{ life, addresses }, ...others].slice(0, 2));
  }

  forget(host: string): void {
    this.#seen.delete(host);
  }

  /**
   * Returns the first address of each of the two daemons with this host id. If this daemon is one, pass it as `own`.
   */
  of(host: string, own?: Seen): readonly string[] {
    const seen = (this.#seen.get(host) ?? []).filter((each) => each.life !== own?.life);
    return [...(own === undefined ? [] : [own]), ...seen]
      .slice(0, 2)
      .flatMap((each) => each.addresses[0] ?? []);
  }
}
