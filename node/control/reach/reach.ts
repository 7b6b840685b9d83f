/**
 * Reaches members behind NAT routers and firewalls: by hole punching, or through a relay (CLUSTER.md §17.4). This file
 * builds the parts of this folder, and is what the rest of the daemon uses.
 */

import { HOSTS_PROTOCOL, MEETING_PROTOCOL } from "../../../protocol/limits.ts";
import type { ArrangingSide } from "../../ipc/meeting-side.ts";
import { atRelay, nowhere } from "../../transport/dial-back.ts";
import type { Appointment } from "../../transport/meeting/appointments.ts";
import { endpointsOf } from "../../transport/meeting/targets.ts";
import type { Connection } from "../../transport/network.ts";
import { Allowance } from "../peers/allowance.ts";
import { answerOn } from "../peers/request.ts";
import { InvitationSeats, type OpenInvitation, type SeatKeeper } from "./invitation-seats.ts";
import { PlainSockets } from "./plain-sockets.ts";
import type { ReachDeps, ReachOptions } from "./reach-deps.ts";
import { RelayService } from "./relay-service.ts";
import { RelayUsage } from "./relay-usage.ts";
import { Relays } from "./relays.ts";
import { askOver, type Come, Request, Terms } from "./requests.ts";
import { type PeerWay, Ways } from "./ways.ts";

const UPKEEP_EVERY_MS = 2_000;
const PING_TIMEOUT_MS = 1_000;
/** Rate limit for rendezvous requests from one relay. Each makes this host send a few SYNs to two endpoints. */
export const CALLS_PER_RELAY = { burst: 256, perSecond: 16 };

export class Reach {
  readonly sockets: PlainSockets;
  /** Counts the relayed bytes. Load it before the networks start, and save it after they stop. */
  readonly usage: RelayUsage;
  /** The methods that the data process calls to reach hosts behind NAT. */
  readonly forData: ArrangingSide;
  readonly #deps: ReachDeps;
  readonly #options: ReachOptions;
  readonly #relays: Relays;
  readonly #ways: Ways;
  readonly #service: RelayService;
  readonly #seats: InvitationSeats;
  readonly #calls = new Allowance(CALLS_PER_RELAY);
  /** The hosts whose stalled connection is being replaced. */
  readonly #reviving = new Set<string>();
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: ReachDeps, options: ReachOptions) {
    const { network, links, clock, log } = deps;
    this.#deps = deps;
    this.#options = options;
    const relays = new Relays(deps, options);
    const kept = { file: options.usageFile, log, wallMs: () => clock.wallMs() };
    const usage = new RelayUsage(kept, options.relay.bytesPerMonthMax);
    this.#relays = relays;
    this.usage = usage;
    this.#ways = new Ways(deps, options, relays);
    this.#service = new RelayService(deps, options, usage);
    this.#seats = new InvitationSeats({ ...deps, relays, isHidden: () => this.isHidden() }, options);
    this.sockets = new PlainSockets(deps, relays);
    this.forData = {
      arrange: async (host, tried) => {
        // The data process may have got its addresses before this process learned that there is no NAT.
        if (this.#ways.needOf(host) === "never")
          throw new Error("the other host is reachable directly, so no relay is used");
        return relays.arrange(host, { lane: "data" }, tried);
      },
      placeholderOf: async (host) => {
        if (this.#ways.needOf(host) === "always") return atRelay(host);
        return links.isHidden(host) ? nowhere(host) : undefined;
      },
      report: (appointment, outcome) => relays.report(appointment, outcome),
      account: async (bytes) => {
        usage.add("data", bytes);
        return usage.leftBytes;
      },
    };
    links.detourBy(this.#ways);
    network.meetings.onStalled((connection) => void this.#replace(connection));
    // Count relayed control messages, but never limit them: leases depend on them.
    network.meetings.relay.meter.setLimits({
      account: async (bytes) => {
        usage.add("control", bytes);
        return Number.POSITIVE_INFINITY;
      },
    });
  }

  /** Registers the handlers of other hosts' requests. Call it before the network starts. */
  async serve(): Promise<void> {
    await this.sockets.serve();
    await answerOn(
      this.#deps.network,
      { protocol: MEETING_PROTOCOL, question: Request },
      async (peer, request) => {
        switch (request.ask) {
          case "arrange":
            return this.#service.arrange(peer, request);
          case "come":
            return this.#come(peer, request);
          case "terms":
            return this.#service.terms(request.with);
          case "seats":
            return this.#service.keepSeats(peer, request.seats);
        }
      },
    );
  }

  start(): void {
    this.#timer = setInterval(() => {
      this.#ways.improve();
      void this.#seats.renew();
    }, UPKEEP_EVERY_MS).unref();
  }

  stop(): void {
    clearInterval(this.#timer);
    this.#timer = undefined;
    this.sockets.stop();
  }

  /** Returns how the host is connected: directly, punched or relayed. Undefined before any connection or failure. */
  wayTo(host: string): PeerWay | undefined {
    return this.#ways.to(host);
  }

  /** Whether hosts of other sites probably cannot dial this one. */
  isHidden(): boolean {
    return this.#ways.isHidden();
  }

  /** Whether the last connection to the host was hole-punched or relayed. */
  hasMet(host: string): boolean {
    return this.#ways.hasMet(host);
  }

  /** The members that this host can dial now, best first. */
  relays(): string[] {
    return this.#relays.candidates().map(({ peer }) => peer);
  }

  /** The members that relay a connection of this host now. */
  usedRelays(): string[] {
    return this.#deps.network.connections().flatMap(({ way }) => (way?.kind === "relayed" ? way.relay : []));
  }

  /** Returns the relays that are willing to connect this host to `host`. */
  async relaysTo(host: string): Promise<string[]> {
    const candidates = this.#relays.candidates(host);
    const terms = await Promise.all(candidates.map((connection) => this.#termsOver(connection, host)));
    return candidates.filter((_, index) => terms[index]?.reaches).map(({ peer }) => peer);
  }

  /** Asks whether the relay forwards VM data, and at what limits; undefined if it does not answer. */
  async termsOf(relay: string): Promise<Omit<Terms, "reaches"> | undefined> {
    const connection = this.#deps.links.direct(relay);
    return connection && this.#termsOver(connection, undefined);
  }

  /** Registers exactly these invitations at this host's relays. Sends nothing if other sites can dial this host. */
  leaveSeats(invitations: readonly OpenInvitation[]): Promise<SeatKeeper[]> {
    return this.#seats.leave(invitations);
  }

  /** Call this when a member is suspect or dead. The connections that it relays move to another relay. */
  doubt(relay: string): void {
    const { network, data } = this.#deps;
    void network.meetings.doubt(relay);
    // The call fails while the data process restarts, and then it has no connections.
    data()
      .doubt(relay)
      .catch(() => undefined);
  }

  async #come(
    relay: string,
    { with: peer, lane, punches, id, seat, bytesPerSecondMax }: Come,
  ): Promise<void> {
    const { network, links, data } = this.#deps;
    const connection = links.dialable(relay);
    if (connection === undefined) throw new Error("the other host cannot connect to the relay");
    if (!this.#calls.take(relay))
      throw new Error("the relay has sent that host too many connection requests");
    const endpoints = endpointsOf(connection.remoteIp ?? "", seat.addresses);
    const appointment: Appointment = {
      peer,
      relay,
      endpoints,
      ticket: seat.ticket,
      punches,
      bytesPerSecondMax,
    };
    if (lane === "socket") this.sockets.join(appointment, id);
    else await (lane === "data" ? data() : network.meetings).join(appointment);
  }

  /** Cuts a stalled connection, but only when another one with the peer works. Makes a new one if needed. */
  async #replace(stalled: Connection): Promise<void> {
    const { links, members } = this.#deps;
    const { peer } = stalled;
    if (this.#timer === undefined || this.#reviving.has(peer) || !members().includes(peer)) return;
    this.#reviving.add(peer);
    const isStalled = links.watch(peer);
    // The peer may have noticed the break first, and made a new connection already.
    const newest = links.existing(peer, HOSTS_PROTOCOL);
    if (newest !== stalled) await newest?.ping(AbortSignal.timeout(PING_TIMEOUT_MS)).catch(() => undefined);
    const isReplaced = newest !== undefined && !isStalled(newest);
    if (isReplaced) await links.revive(peer, (each) => each === stalled && isStalled(each));
    else if (links.isDue(peer)) await links.revive(peer, isStalled);
    this.#reviving.delete(peer);
  }

  #termsOver(connection: Connection, other: string | undefined): Promise<Terms | undefined> {
    const signal = AbortSignal.timeout(this.#options.askTimeoutMs);
    return askOver(connection, { ask: "terms", with: other }, signal)
      .then((answer) => Terms.parse(answer))
      .catch(() => undefined);
  }
}
