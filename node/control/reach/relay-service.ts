/** Handles members' requests to use this host as a relay. `transport/meeting/relay.ts` then connects them. */

import { messageOf } from "../../../protocol/errors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { reset } from "../../transport/meeting/sockets.ts";
import type { Arrival } from "../../transport/meeting/tickets.ts";
import type { ReachDeps, ReachOptions } from "./reach-deps.ts";
import type { RelayUsage } from "./relay-usage.ts";
import {
  type Arrange,
  type Arranged,
  askOver,
  type Come,
  SEAT_ADDRESSES_MAX,
  type Terms,
} from "./requests.ts";

export class RelayService {
  readonly #deps: ReachDeps;
  readonly #options: ReachOptions;
  readonly #usage: RelayUsage;
  /** By inviting host: the tickets with which joiners may reach it through this relay, and when each expires. */
  readonly #seats = new Map<string, ReadonlyMap<string, number>>();

  constructor(deps: ReachDeps, options: ReachOptions, usage: RelayUsage) {
    this.#deps = deps;
    this.#options = options;
    this.#usage = usage;
    deps.network.meetings.onUnknownTicket((arrival) => this.#seatGuest(arrival));
  }

  terms(other: string | undefined): Terms {
    const { carries, bandwidthMaxBytesPerSecond } = this.#options.relay;
    const isConnected = other !== undefined && this.#deps.links.direct(other) !== undefined;
    return {
      carriesData: this.#whyNoData(this.#usage.keptBytes) === undefined,
      quota: this.#usage.quota,
      bytesPerSecondMax: bandwidthMaxBytesPerSecond,
      reaches: carries !== "nothing" && isConnected,
    };
  }

  async arrange(asker: string, { with: other, lane, punches, mayRelay, id }: Arrange): Promise<Arranged> {
    const { network, links, data, dataAddresses, nameOf } = this.#deps;
    const { relay, askTimeoutMs } = this.#options;
    if (relay.carries === "nothing")
      return { obstacle: "no-relay", reason: "relaying is turned off there (relay.carries is nothing)" };
    const connection = other === asker ? undefined : links.direct(other);
    if (connection === undefined) {
      return { obstacle: "no-relay", reason: `the relay has no direct connection with ${nameOf(other)}` };
    }
    const isControl = lane === "control";
    const keptBytes = lane === "data" ? this.#usage.keptBytes : 0;
    const whyNot = isControl ? undefined : this.#whyNoData(keptBytes);
    if (!punches && whyNot !== undefined) return { obstacle: "not-carried", reason: whyNot };
    const signal = AbortSignal.timeout(askTimeoutMs);
    const order = {
      between: [asker, other],
      punches,
      keptBytes,
      carries: mayRelay && whyNot === undefined,
    } as const;
    const tickets = await untilAborted((isControl ? network.meetings : data()).reserve(order), signal);
    const addresses = (isControl ? network.addresses() : dataAddresses()).slice(0, SEAT_ADDRESSES_MAX);
    const bytesPerSecondMax = isControl ? undefined : relay.bandwidthMaxBytesPerSecond;
    const seat = { ticket: tickets[1], addresses };
    try {
      await askOver(
        connection,
        { ask: "come", with: asker, lane, punches, id, seat, bytesPerSecondMax },
        signal,
      );
    } catch (error) {
      return {
        obstacle: "unreachable",
        reason: `${nameOf(other)} does not connect to the relay: ${messageOf(error)}`,
      };
    }
    return { seat: { ticket: tickets[0], addresses }, bytesPerSecondMax };
  }

  /** Replaces the invitation tickets of an inviting host. Throws if this host relays nothing. */
  keepSeats(inviter: string, seats: readonly { ticket: string; validMs: number }[]): void {
    if (this.#options.relay.carries === "nothing")
      throw new Error("relaying is turned off there (relay.carries is nothing)");
    const nowMs = this.#deps.clock.nowMs();
    this.#seats.set(inviter, new Map(seats.map(({ ticket, validMs }) => [ticket, nowMs + validMs])));
  }

  /** Asks the inviting host to meet the joiner that has presented its ticket. Returns false for an unknown ticket. */
  #seatGuest(guest: Arrival): boolean {
    const { network, links, clock, log } = this.#deps;
    const nowMs = clock.nowMs();
    const [inviter] =
      [...this.#seats].find(([, seats]) => nowMs < (seats.get(guest.hello.ticket) ?? 0)) ?? [];
    // A revoked inviter has no connection.
    const connection = inviter === undefined ? undefined : links.direct(inviter);
    if (connection === undefined) return false;
    const call = async (): Promise<void> => {
      const ticket = network.meetings.relay.reserveForGuest(guest, connection.peer);
      const seat = { ticket, addresses: network.addresses().slice(0, SEAT_ADDRESSES_MAX) };
      const come: Come = { ask: "come", with: "a joining host", lane: "control", punches: false, seat };
      await askOver(connection, come, AbortSignal.timeout(this.#options.askTimeoutMs));
    };
    call().catch((error: unknown) => {
      log.warn("a joining host could not be relayed to the host that invited it", {
        inviter,
        reason: messageOf(error),
      });
      reset(guest.socket);
    });
    return true;
  }

  #whyNoData(keptBytes: number): string | undefined {
    const { carries } = this.#options.relay;
    if (carries !== "all") return `its setting relay.carries is ${carries}`;
    const { leftBytes } = this.#usage;
    if (leftBytes === 0) return "it has reached its monthly limit, relay.bytesPerMonthMax";
    return leftBytes > keptBytes
      ? undefined
      : "it keeps the rest of relay.bytesPerMonthMax for the networks' frames";
  }
}
