/**
 * Makes and mends this host's links, and gives the switch process its orders and claims (protocol/internals/links.md).
 *
 * Either host may ask for a link. The other one accepts it if its own plan of the network admits the first.
 */

import { EventEmitter, once } from "node:events";
import { z } from "zod";
import { backOffMs } from "../../../protocol/back-off.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { LinkSide } from "../../ipc/link-side.ts";
import type { LinkEnd, LinkReport, NetworkOrder } from "../../switch/orders.ts";
import { IdText } from "../peers/request.ts";
import type { PlainSocket, PlainSockets } from "../reach/plain-sockets.ts";
import { type DomainSettings, GuestCards, type GuestCardsDeps } from "./guest-cards.ts";
import type { LinkPlan, LinkState, NetworkLinks } from "./link-plan.ts";
import { SwitchClient } from "./switch-client.ts";

const PURPOSE = "switch";
/** The purpose of a connection that only shows that a link is possible. */
const TRY_PURPOSE = "switch-try";
const TRY_MS = 12_000;
const RETRY = { firstMs: 250, maxMs: 10_000 };
const OPEN_MS = 20_000;
/** A migration waits this long for the links of its VM. It then goes on without them. */
const ARRIVAL_WAIT_MS = 5_000;
/** Breaks the tie when two hosts request the same link at once: the host with the lower id refuses with this. */
const BOTH_ASK = "the other host is making this link itself";

/** The request with which a host asks another for a link. */
const Request = z.object({ network: IdText, isTied: z.boolean() });

export type HostLinksDeps = GuestCardsDeps & {
  dataDir: string;
  nameOf(host: string): string;
  sockets: Pick<PlainSockets, "open" | "accept">;
};

/** The state of this host's attempts to connect one link. */
type Effort = {
  isAsking: boolean;
  /** Number of inbound connections from the peer that are being set up as this link. */
  accepting: number;
  /** Set while the next attempt has to wait. */
  backOff: NodeJS.Timeout | undefined;
  failures: number;
  reason: string | undefined;
  downSinceMs: number;
};

export class HostLinks implements NetworkLinks, LinkSide {
  readonly #deps: HostLinksDeps;
  readonly #switch: SwitchClient;
  readonly #guests: GuestCards;
  readonly #efforts = new Map<string, Effort>();
  /** Emits `change` when a link's state changes, and `step` also when an attempt to connect ends. */
  readonly #events = new EventEmitter<{ change: []; step: [] }>().setMaxListeners(0);
  readonly #stopping = new AbortController();
  #plans: readonly LinkPlan[] = [];
  /** Resolves when the guests' network cards are loaded. Undefined while this host has no network. */
  #loaded: Promise<void> | undefined;
  #isLoaded = false;
  #lastStates = "";

  constructor(deps: HostLinksDeps) {
    this.#deps = deps;
    this.#guests = new GuestCards(deps);
    this.#switch = new SwitchClient({
      ...deps,
      onLinks: () => this.#mend(),
      onEnd: (end) => this.#ended(end),
    });
    deps.sockets.accept(PURPOSE, {
      check: (peer, note) => this.#check(peer, note),
      take: (plain) => void this.#accept(plain),
    });
    deps.sockets.accept(TRY_PURPOSE, { take: ({ socket }) => void socket.destroy() });
  }

  async set(plans: readonly LinkPlan[]): Promise<void> {
    this.#plans = plans;
    if (plans.length === 0) {
      this.#loaded = undefined;
      this.#isLoaded = false;
      await this.#switch.order([]);
      if (this.#plans.length === 0) await this.#switch.end();
      return this.#mend();
    }
    // Wait for the guests' cards: orders without their MAC addresses would make a running switch process drop them.
    this.#loaded ??= this.#guests.load().catch((error: unknown) => {
      this.#loaded = undefined;
      throw error;
    });
    await this.#loaded;
    this.#isLoaded = this.#loaded !== undefined;
    await this.#order();
  }

  states(): readonly LinkState[] {
    const connected = this.#switch.links.map(stateOf);
    const missing = this.#wanted()
      .filter(({ plan, peer }) => this.#reportOf(plan.network, peer) === undefined)
      .map(({ plan: { network }, peer }): LinkState => {
        const { downSinceMs, reason } = this.#effortOf(network, peer);
        return {
          network,
          peer,
          state: "down",
          sinceMs: downSinceMs,
          ...(reason !== undefined && { reason }),
        };
      });
    return [...connected, ...missing];
  }

  retry(): void {
    const failed = [...this.#efforts.values()].filter(({ failures }) => failures > 0);
    for (const effort of failed) {
      clearTimeout(effort.backOff);
      Object.assign(effort, { backOff: undefined, failures: 0 });
    }
    if (failed.length > 0) this.#mend();
  }

  async tryWay(peer: string): Promise<string | undefined> {
    const signal = AbortSignal.timeout(TRY_MS);
    try {
      const { socket } = await this.#deps.sockets.open(peer, { purpose: TRY_PURPOSE, signal });
      socket.destroy();
      return undefined;
    } catch (error) {
      return signal.aborted ? "the other host does not answer" : messageOf(error);
    }
  }

  onChange(listener: () => void): void {
    this.#events.on("change", listener);
  }

  /** Call this whenever a VM's record has changed. */
  changed(domain: string): void {
    this.#update(domain).catch((error: unknown) => {
      if (!this.#stopping.signal.aborted)
        this.#deps.log.error("the MAC addresses of a VM could not be announced on its network", {
          domain,
          error,
        });
    });
  }

  async expect(domain: DomainSettings): Promise<boolean> {
    if (this.#plans.length === 0) return false;
    const used = this.#guests.expect(domain).map(({ network }) => network);
    const plans = this.#plans.filter(({ cardNetworks }) => cardNetworks.some((name) => used.includes(name)));
    if (plans.length === 0) return false;
    const signal = AbortSignal.any([AbortSignal.timeout(ARRIVAL_WAIT_MS), this.#stopping.signal]);
    void this.#order();
    // Do not wait for a link that has failed before: a dead host would delay every migration.
    const isAwaited = ({ network, state, reason }: LinkState): boolean =>
      state === "down" && reason === undefined && plans.some((plan) => plan.network === network);
    while (!signal.aborted && this.states().some(isAwaited))
      await once(this.#events, "step", { signal }).catch(() => undefined);
    return true;
  }

  claim(domain: string): Promise<void> {
    return this.#update(domain, { isStarting: true });
  }

  giveUp(domain: string): Promise<void> {
    this.#guests.stopExpecting(domain);
    return this.#update(domain);
  }

  /** Stops managing the links. The switch process keeps them running without the daemon. */
  stop(): void {
    this.#stopping.abort(new Error("this host's daemon is stopping"));
    this.#switch.close();
  }

  async #update(domain: string, options?: { isStarting: boolean }): Promise<void> {
    if (this.#loaded === undefined) return;
    await this.#guests.update(domain, options);
    await this.#order();
  }

  async #order(): Promise<void> {
    if (!this.#isLoaded) return;
    const orders = this.#plans.map((plan): NetworkOrder => {
      const { network, bridge, isTied, admitted, cardNetworks } = plan;
      const claims = this.#guests.claimsOn(cardNetworks);
      return { network, bridge, isTied, admitted, wanted: this.#peersOf(plan), claims };
    });
    await this.#switch.order(orders);
    this.#mend();
  }

  #peersOf({ isNeeded, cardNetworks, peers, admitted }: LinkPlan): string[] {
    if (!isNeeded && !this.#guests.isInUse(cardNetworks)) return [];
    return peers.filter((peer) => peer !== this.#deps.self && admitted.includes(peer));
  }

  #wanted(): { plan: LinkPlan; peer: string }[] {
    return this.#plans.flatMap((plan) => this.#peersOf(plan).map((peer) => ({ plan, peer })));
  }

  #reportOf(network: string, peer: string): LinkReport | undefined {
    return this.#switch.links.find((link) => link.network === network && link.peer === peer);
  }

  #effortOf(network: string, peer: string): Effort {
    const key = keyOf(network, peer);
    const effort = this.#efforts.get(key) ?? {
      isAsking: false,
      accepting: 0,
      backOff: undefined,
      failures: 0,
      reason: undefined,
      downSinceMs: Date.now(),
    };
    this.#efforts.set(key, effort);
    return effort;
  }

  /** Asks for each wanted link that is missing. A silent link stays until a new one replaces it. */
  #mend(): void {
    if (this.#stopping.signal.aborted) return;
    const wanted = this.#isLoaded ? this.#wanted() : [];
    const keys = new Set(wanted.map(({ plan, peer }) => keyOf(plan.network, peer)));
    for (const [key, effort] of this.#efforts)
      if (!keys.has(key) && isIdle(effort)) this.#efforts.delete(key);
    for (const { plan, peer } of wanted) {
      const state = this.#reportOf(plan.network, peer)?.state ?? "silent";
      const effort = this.#effortOf(plan.network, peer);
      if (state === "silent" && isIdle(effort)) void this.#ask(plan, peer, effort);
    }
    const states = this.states()
      .map(({ network, peer, state }) => `${keyOf(network, peer)} ${state}`)
      .join();
    const hasChanged = states !== this.#lastStates;
    this.#lastStates = states;
    if (hasChanged) this.#events.emit("change");
    this.#events.emit("step");
  }

  async #ask(plan: LinkPlan, peer: string, effort: Effort): Promise<void> {
    effort.isAsking = true;
    try {
      await this.#switch.start();
      const note = JSON.stringify({ network: plan.network, isTied: plan.isTied });
      const signal = AbortSignal.any([AbortSignal.timeout(OPEN_MS), this.#stopping.signal]);
      await this.#link(plan, await this.#deps.sockets.open(peer, { purpose: PURPOSE, note, signal }), true);
    } catch (error) {
      effort.failures += 1;
      // If both hosts have asked at once, one refuses the other, and makes the link itself.
      if (!messageOf(error).includes(BOTH_ASK)) this.#failed(plan, peer, messageOf(error));
    }
    effort.isAsking = false;
    // Wait after a success too, or a link that ends at once would be made again without a pause.
    const retry = (): void => {
      effort.backOff = undefined;
      this.#mend();
    };
    effort.backOff = setTimeout(retry, backOffMs(effort.failures, RETRY)).unref();
    this.#mend();
  }

  /** Throws the reason why this host refuses the link. */
  #check(peer: string, note: string): void {
    const { network } = this.#planFor(peer, note);
    if (this.#deps.self < peer && this.#effortOf(network, peer).isAsking) throw new Error(BOTH_ASK);
  }

  #planFor(peer: string, note: string): LinkPlan {
    const { network, isTied } = Request.parse(JSON.parse(note));
    const plan = this.#isLoaded ? this.#plans.find((each) => each.network === network) : undefined;
    if (plan === undefined) throw new Error("the other host is not in this network, or not yet");
    if (!plan.admitted.includes(peer))
      throw new Error("the other host does not admit this one to the network");
    if (isTied && plan.isTied)
      throw new Error("both hosts are attached to the same LAN, so they need no link");
    return plan;
  }

  async #accept(plain: PlainSocket): Promise<void> {
    let plan: LinkPlan;
    try {
      plan = this.#planFor(plain.peer, plain.note);
    } catch {
      // The plan has changed since `#check`. The other host's next attempt gets the reason.
      return void plain.socket.destroy();
    }
    const effort = this.#effortOf(plan.network, plain.peer);
    effort.accepting += 1;
    await this.#link(plan, plain, false).catch((error) => this.#failed(plan, plain.peer, messageOf(error)));
    effort.accepting -= 1;
    this.#mend();
  }

  async #link(plan: LinkPlan, plain: PlainSocket, isClient: boolean): Promise<void> {
    const { network, bridge, isTied } = plan;
    const { peer, socket } = plain;
    const way = { kind: plain.way.kind, by: plain.way.kind === "relayed" ? plain.way.relay : undefined };
    const key = plain.key.toString("hex");
    await this.#switch.handOver({ network, bridge, isTied, peer, isClient, key, way }, socket);
    Object.assign(this.#effortOf(network, peer), { failures: 0, reason: undefined });
    this.#deps.log.info("a link is up", { network: plan.name, peer: this.#deps.nameOf(peer), way: way.kind });
  }

  /** Logs each reason once, not at every attempt. */
  #failed({ network, name }: LinkPlan, peer: string, reason: string): void {
    const effort = this.#effortOf(network, peer);
    if (effort.reason !== reason && !this.#stopping.signal.aborted)
      this.#deps.log.warn("a network link to another host cannot be set up", {
        network: name,
        peer: this.#deps.nameOf(peer),
        reason,
      });
    effort.reason = reason;
  }

  #ended({ network, peer, reason }: LinkEnd): void {
    const name = this.#plans.find((plan) => plan.network === network)?.name ?? network;
    this.#deps.log.info("a link has ended", { network: name, peer: this.#deps.nameOf(peer), reason });
    const report = this.#reportOf(network, peer);
    const downSinceMs = report?.state === "silent" ? report.sinceMs : Date.now();
    Object.assign(this.#effortOf(network, peer), { reason, downSinceMs });
  }
}

function keyOf(network: string, peer: string): string {
  return `${network} ${peer}`;
}

function isIdle({ isAsking, accepting, backOff }: Effort): boolean {
  return !isAsking && accepting === 0 && backOff === undefined;
}

function stateOf({ state, roundTripMs, ...report }: LinkReport): LinkState {
  if (state === "silent") return { ...report, state: "down", reason: "the other host does not answer" };
  return { ...report, state, ...(roundTripMs !== undefined && { roundTripMs }) };
}
