/**
 * Decides when a control connection is made by a meeting instead of a dial, and looks for better ways later. Data
 * connections take the way of the control connection.
 *
 * Hosts that can dial each other must never ask for a meeting, not even when one of them restarts or fails. So a host
 * asks only if it has a sign that it is hidden behind a router, or if dials keep failing while other members report
 * the peer as alive.
 */

import { backOffMs } from "../../../protocol/back-off.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { HOSTS_PROTOCOL } from "../../../protocol/limits.ts";
import { isRefusal } from "../../transport/address-memory.ts";
import { nowhere } from "../../transport/dial-back.ts";
import { NetworkError } from "../../transport/errors.ts";
import { meetAtAnyRelay } from "../../transport/meeting/appointments.ts";
import type { Connection, Way } from "../../transport/network.ts";
import { ipOf, isLoopbackAddress } from "../../transport/own-addresses.ts";
import { type Detours, isDirect, type MeetingNeed } from "../peers/links.ts";
import type { ReachDeps, ReachOptions } from "./reach-deps.ts";
import { NoWay, type Relays } from "./relays.ts";
import type { Obstacle } from "./requests.ts";

/** A host behind NAT waits this long for its first dial to a member before it also asks a relay for a meeting. */
const HEAD_START_MS = 500;
/** Hosts that once connected directly use a relay only after dials have failed for this many dial timeouts. */
const PATIENCE_DIALS = 15;
/** How many dial timeouts to wait before using a relay, if the peer answers but refuses the connection. */
const REFUSED_DIALS = 3;
const IMPROVE_DELAY = { firstMs: 10_000, maxMs: 10 * 60_000 };

/** `sinceMs`: when the first of the failed dials began, in the time of `clock.nowMs()`. */
export type PeerWay = Way | { kind: "none"; obstacle: Obstacle; reason: string; sinceMs: number };

type Pair = {
  /** How the newest connection was made. */
  last?: "dialled" | "met";
  /** Whether the peer last connected from behind NAT. Kept while there is no connection. */
  isPeerHidden?: boolean;
  /** The direct dial in progress. It may outlast several attempts through relays. */
  dialling?: Promise<Connection> | undefined;
  /** When the current series of failed dials began. */
  failingSinceMs?: number | undefined;
  wasRefused?: boolean;
  noWay?: NoWay | undefined;
  /** The attempts at a more direct connection since the last meeting, and when the next one is due. */
  improvements: number;
  improveAtMs: number;
};

export class Ways implements Detours {
  readonly #deps: ReachDeps;
  readonly #options: ReachOptions;
  readonly #relays: Relays;
  readonly #pairs = new Map<string, Pair>();

  constructor(deps: ReachDeps, options: ReachOptions, relays: Relays) {
    this.#deps = deps;
    this.#options = options;
    this.#relays = relays;
    deps.network.onConnection((connection) => this.#connected(connection));
  }

  /** Returns how the host is connected: directly, punched or relayed. Undefined without a connection or a failed dial. */
  to(host: string): PeerWay | undefined {
    const connection = this.#deps.links.existing(host, HOSTS_PROTOCOL);
    if (connection !== undefined) return connection.way ?? { kind: "direct" };
    const { noWay, failingSinceMs: sinceMs = this.#deps.clock.nowMs() } = this.#pairs.get(host) ?? {};
    return noWay && { kind: "none", obstacle: noWay.obstacle, reason: noWay.message, sinceMs };
  }

  /** Whether hosts of other sites probably cannot dial this one. */
  isHidden(): boolean {
    const { network, members, links } = this.#deps;
    // If members behind NAT can dial this host, it is reachable, even if one of them has used a relay by mistake.
    if (members().some((host) => this.hasMet(host)) && !members().some((host) => links.isHidden(host)))
      return true;
    const announced = network.addresses().map(ipOf);
    // A DNS name may stand for the router's address.
    if (announced.includes(undefined)) return false;
    const outer = network.meetings.outerIps();
    return announced.length === 0 || (outer.length > 0 && !outer.some((ip) => announced.includes(ip)));
  }

  hasMet(host: string): boolean {
    return this.#pairs.get(host)?.last === "met";
  }

  needOf(host: string): MeetingNeed {
    const { links } = this.#deps;
    const connection = links.existing(host, HOSTS_PROTOCOL);
    if (connection === undefined ? this.hasMet(host) : !isDirect(connection)) return "always";
    const pair = this.#pairOf(host);
    if (connection !== undefined) pair.isPeerHidden = links.isHidden(host);
    if (this.#isOnThisMachine(host) || !(pair.isPeerHidden || this.isHidden())) return "never";
    return pair.last === undefined ? "unknown" : "last";
  }

  async reach(host: string): Promise<Connection> {
    const pair = this.#pairOf(host);
    const dialling = this.#dial(host, pair);
    if (pair.last !== "met") {
      const isHurried = pair.last === undefined && this.#mayMeet(host, pair) && this.isHidden();
      const connection = await settledWithin(dialling, isHurried ? HEAD_START_MS : undefined);
      if (connection !== undefined) return connection;
      if (!this.#mayMeet(host, pair)) return dialling;
    }
    const done = new AbortController();
    const meeting = this.#meet(host, { mayRelay: true, signal: done.signal });
    try {
      const dialled = dialling.catch(() => meeting);
      return await Promise.race([dialled, meeting]);
    } catch (error) {
      // A direct dial rarely works if the host needed a relay last time, so do not let it delay the relay request.
      const connection = await settledWithin(dialling, pair.last === "met" ? HEAD_START_MS : undefined);
      if (connection !== undefined) return connection;
      pair.noWay = error instanceof NoWay ? error : new NoWay("unreachable", messageOf(error));
      throw await this.#failureOf(host, pair.last === "met" ? undefined : dialling, pair.noWay);
    } finally {
      done.abort(new Error("a direct connection succeeded, so no relay is needed"));
    }
  }

  /** Tries to upgrade connections: to a direct dial, or from relayed to hole-punched. Call it regularly. */
  improve(): void {
    const { links, clock } = this.#deps;
    for (const [host, pair] of this.#pairs) {
      if (pair.last !== "met" || clock.nowMs() < pair.improveAtMs) continue;
      const connection = links.existing(host, HOSTS_PROTOCOL);
      if (connection === undefined || isDirect(connection)) continue;
      pair.improveAtMs = clock.nowMs() + backOffMs(pair.improvements++, IMPROVE_DELAY);
      if (links.addressesOf(host).length > 0) void this.#dial(host, pair);
      const isWorthAPunch = connection.way?.kind === "relayed" && this.#relays.mayPunch(host);
      if (isWorthAPunch && connection.direction === "outbound")
        this.#meet(host, { mayRelay: false }).catch(() => undefined);
    }
  }

  #connected(connection: Connection): void {
    const { network, clock } = this.#deps;
    if (network.keyOf(connection)?.allows(HOSTS_PROTOCOL) === false) return;
    const pair = this.#pairOf(connection.peer);
    pair.last = isDirect(connection) ? "dialled" : "met";
    pair.failingSinceMs = undefined;
    pair.wasRefused = false;
    pair.noWay = undefined;
    pair.improvements = 0;
    // The host that has asked for the meeting cannot dial this one, but this one may be able to dial it.
    pair.improveAtMs = clock.nowMs() + (connection.direction === "inbound" ? 0 : IMPROVE_DELAY.firstMs);
  }

  #dial(host: string, pair: Pair): Promise<Connection> {
    if (pair.dialling !== undefined) return pair.dialling;
    const { links, clock } = this.#deps;
    const startMs = clock.nowMs();
    const dialling = links.dialDirectly(host);
    pair.dialling = dialling;
    const failed = (error: unknown): void => {
      if (links.existing(host, HOSTS_PROTOCOL) !== undefined) return;
      pair.failingSinceMs ??= startMs;
      pair.wasRefused = isRefusal(error);
      pair.noWay ??= new NoWay("unreachable", messageOf(error));
    };
    const ended = (): void => {
      pair.dialling = undefined;
    };
    dialling.then(ended, (error: unknown) => {
      ended();
      failed(error);
    });
    return dialling;
  }

  #mayMeet(host: string, { last, failingSinceMs, wasRefused }: Pair): boolean {
    const { viewOf, clock } = this.#deps;
    if (this.#isOnThisMachine(host)) return false;
    const status = viewOf(host)?.status;
    const failingMs = clock.nowMs() - (failingSinceMs ?? Number.POSITIVE_INFINITY);
    // Retry for a while: a member refuses a new host only until gossip arrives, but another machine at the same private
    // address refuses for good.
    if (wasRefused && failingMs < REFUSED_DIALS * this.#options.dialTimeoutMs) return false;
    if (this.isHidden()) return status !== "dead" && status !== "left";
    const patienceMs = this.#options.dialTimeoutMs * (last === "dialled" ? PATIENCE_DIALS : 0.9);
    return status === "alive" && failingMs >= patienceMs;
  }

  /** No router lies between this host and one that announces only loopback addresses. */
  #isOnThisMachine(host: string): boolean {
    const addresses = this.#deps.links.addressesOf(host);
    return addresses.length > 0 && addresses.every(isLoopbackAddress);
  }

  #meet(
    host: string,
    { mayRelay, signal }: { mayRelay: boolean; signal?: AbortSignal },
  ): Promise<Connection> {
    const { meetings } = this.#deps.network;
    const arranger = this.#relays.arranger(host, { lane: "control", mayRelay });
    return meetAtAnyRelay(arranger, (appointment) => meetings.dial(appointment, signal), signal);
  }

  /** Builds one error from the failures of the direct dial and of the attempt through a relay. */
  async #failureOf(host: string, failedDial: Promise<unknown> | undefined, noWay: NoWay): Promise<unknown> {
    const cause = await failedDial?.catch((error: unknown) => error);
    if (isRefusal(cause)) return cause;
    const reason = `${cause === undefined ? "the other host cannot be reached directly" : messageOf(cause)}; ${noWay.message}`;
    return new NetworkError({ code: "NETWORK_UNREACHABLE", address: nowhere(host), reason }, { cause });
  }

  #pairOf(host: string): Pair {
    const pair = this.#pairs.get(host) ?? { improvements: 0, improveAtMs: 0 };
    this.#pairs.set(host, pair);
    return pair;
  }
}

/** Returns the dial's connection; undefined if the dial fails, or takes longer than `ms`. */
async function settledWithin(
  dial: Promise<Connection>,
  ms: number | undefined,
): Promise<Connection | undefined> {
  const late = Promise.withResolvers<undefined>();
  const timer = ms === undefined ? undefined : setTimeout(() => late.resolve(undefined), ms);
  return Promise.race([dial.catch(() => undefined), late.promise]).finally(() => clearTimeout(timer));
}
