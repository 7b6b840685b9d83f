/** The relay's side of a rendezvous (`wire.ts`): introduces two hosts, and forwards bytes if hole punching fails. */

import { isIPv6, type Socket } from "node:net";
import { messageOf } from "../../../protocol/errors.ts";
import type { HostId } from "../network.ts";
import type { NetworkLog } from "../network-log.ts";
import { watchQueue } from "../queue-watch.ts";
import { setUnsentMax, setUrgent, tcpInfo } from "../socket-options.ts";
import { sendSteadily } from "../steady-sending.ts";
import type { PathWatch } from "./path-watch.ts";
import { RelayMeter } from "./relay-meter.ts";
import { RelayedPair } from "./relayed-pair.ts";
import { canonicalIp } from "./targets.ts";
import { type Arrival, TICKET_MS, type Tickets } from "./tickets.ts";
import { type Endpoint, encodeIntroduction, readExactly, VERDICT } from "./wire.ts";

const BUFFER_BYTES = { control: 16 << 10, data: 256 << 10 };
const BUFFER_BYTES_MIN = 4 << 10;
/** With a rate limit, a buffer holds at most this many seconds of data, because other connections wait behind it. */
const BUFFER_SECONDS_MAX = 0.05;
const UNSENT_BYTES_MAX = 128 << 10;
/** Unanswered retransmissions after which a host counts as gone. The relay tells its peer, which cannot see that. */
const TIMEOUTS_MAX = { control: 5, data: 4 };
/** Maximum number of meetings and relayed connections that one member may have asked for. */
const MEETINGS_PER_HOST_MAX = 1024;
/** A host that joins by an invitation is not known yet, so it gets few connections, and little time. */
const GUESTS_PER_HOST_MAX = 32;
const GUEST_MS = 60_000;

export type MeetingOrder = {
  /** The host that has asked for the meeting, and the other one. */
  between: readonly [HostId, HostId];
  punches: boolean;
  /** Whether this relay forwards the traffic if hole punching fails. */
  carries: boolean;
  /** The part of the monthly quota that this traffic may not use. */
  keptBytes?: number;
};

export type RelayDeps = { role: "control" | "data"; tickets: Tickets; paths: PathWatch; log: NetworkLog };

type Meeting = MeetingOrder & { isGuest: boolean; ended: AbortController };

export class Relay {
  readonly meter = new RelayMeter();
  readonly #deps: RelayDeps;
  readonly #meetings = new Set<Meeting>();
  readonly #pairs = new Set<RelayedPair>();

  constructor(deps: RelayDeps) {
    this.#deps = deps;
  }

  /** Returns a ticket for each of the two hosts. Throws if the first host has too many meetings. */
  async reserve(order: MeetingOrder): Promise<[string, string]> {
    await this.meter.settle();
    const { tickets } = this.#deps;
    const [asker] = order.between;
    const [one, other] = [tickets.issue(asker), tickets.issue(asker)];
    const meeting = this.#begin({ ...order, isGuest: false }, [one.ticket, other.ticket]);
    void this.#hold(meeting, [one.arrival, other.arrival]);
    return [one.ticket, other.ticket];
  }

  /** Prepares a rendezvous between a joining host and its inviter. Returns the inviter's ticket. */
  reserveForGuest(guest: Arrival, inviter: HostId): string {
    const { ticket, arrival } = this.#deps.tickets.issue(`guests of ${inviter}`);
    const order = { between: [inviter, inviter], punches: false, carries: true, isGuest: true } as const;
    const meeting = this.#begin(order, [ticket]);
    setTimeout(() => meeting.ended.abort(), GUEST_MS).unref();
    void this.#hold(meeting, [Promise.resolve(guest), arrival]);
    return ticket;
  }

  /** Ends the meetings and relayed connections of the hosts for which `isMeant` returns true. */
  cut(isMeant: (host: HostId) => boolean): void {
    for (const { between, ended } of [...this.#meetings]) if (between.some(isMeant)) ended.abort();
  }

  #begin(order: MeetingOrder & { isGuest: boolean }, issued: readonly string[]): Meeting {
    const meeting = { ...order, ended: new AbortController() };
    meeting.ended.signal.addEventListener("abort", () => {
      this.#meetings.delete(meeting);
      for (const ticket of issued) this.#deps.tickets.withdraw(ticket);
    });
    const alike = [...this.#meetings].filter(
      ({ between, isGuest }) => between[0] === order.between[0] && isGuest === order.isGuest,
    );
    if (alike.length >= (order.isGuest ? GUESTS_PER_HOST_MAX : MEETINGS_PER_HOST_MAX)) {
      meeting.ended.abort();
      throw new Error("too many relayed connections");
    }
    this.#meetings.add(meeting);
    return meeting;
  }

  /** Runs one rendezvous from start to end. Never rejects. */
  async #hold(meeting: Meeting, coming: readonly [Promise<Arrival>, Promise<Arrival>]): Promise<void> {
    const { signal } = meeting.ended;
    try {
      const [one, other] = await Promise.all(coming);
      const verdict = await introduce([one, other], meeting);
      signal.throwIfAborted();
      const isCarried = meeting.carries && !this.meter.isUsedUp(meeting.keptBytes);
      if (verdict === undefined && isCarried) return await this.#carry(one.socket, other.socket, meeting);
      const last = Uint8Array.of(verdict ?? VERDICT.ended);
      await Promise.all([one, other].map(({ socket }) => new Promise((sent) => socket.write(last, sent))));
    } catch (error) {
      this.#deps.log.debug("a meeting failed here", { between: meeting.between, reason: messageOf(error) });
    } finally {
      meeting.ended.abort();
      for (const arrival of coming)
        arrival.then(
          ({ socket }) => socket.destroy(),
          () => undefined,
        );
    }
  }

  async #carry(one: Socket, other: Socket, { ended: { signal }, keptBytes = 0 }: Meeting): Promise<void> {
    const { role, paths } = this.#deps;
    const { meter } = this;
    const limitedBytes = (meter.bytesPerSecondMax ?? Number.POSITIVE_INFINITY) * BUFFER_SECONDS_MAX;
    const bufferBytes = Math.max(BUFFER_BYTES_MIN, Math.min(BUFFER_BYTES[role], Math.floor(limitedBytes)));
    const onUsedUp = (): void => {
      for (const each of this.#pairs) if (each.isUsedUp) each.cut();
    };
    const pair = new RelayedPair(one, other, { bufferBytes, meter, keptBytes, onUsedUp });
    for (const socket of pair.sockets) {
      tune(socket, role);
      paths.watch(socket, { timeoutsMax: TIMEOUTS_MAX[role], onStalled: () => pair.cut() });
    }
    this.#pairs.add(pair);
    signal.addEventListener("abort", () => pair.cut());
    pair.start(Uint8Array.of(VERDICT.relayed));
    await pair.closed;
    this.#pairs.delete(pair);
  }
}

/** Sends each host the other's endpoints. If hole punching succeeds, returns the verdict that names the endpoint. */
async function introduce(
  both: readonly [Arrival, Arrival],
  { punches, ended }: Meeting,
): Promise<number | undefined> {
  const roundTripsMs = both.map(({ socket }) => (tcpInfo(socket)?.minRttUs ?? 0) / 1000);
  const seen = both.map(({ socket }): Endpoint | undefined => {
    const host = canonicalIp(socket.remoteAddress);
    return host === undefined ? undefined : { host, port: socket.remotePort ?? 0 };
  });
  // If both have come over IPv6, the relay sees their IPv6 endpoints itself.
  const isIpv6Extra = !seen.every((endpoint) => isIPv6(endpoint?.host ?? ""));
  for (const [index, { socket }] of both.entries()) {
    const other = 1 - index;
    const ipv6 = isIpv6Extra ? both[other]!.hello.ipv6 : undefined;
    const introduction = encodeIntroduction({
      waitMs: (Math.max(...roundTripsMs) - roundTripsMs[index]!) / 2,
      beyondMs: roundTripsMs[other]!,
      endpoints: punches ? [seen[other], ipv6] : [undefined, undefined],
    });
    socket.write(introduction);
  }
  const signal = AbortSignal.any([ended.signal, AbortSignal.timeout(TICKET_MS)]);
  const reports = await Promise.all(both.map(({ socket }) => readExactly(socket, 1, signal)));
  const common = reports.reduce((bits, report) => bits & report.readUInt8(), 0xff);
  // Prefer IPv6, on which no router has to translate addresses.
  const index = [1, 0].find((each) => (common & (1 << each)) !== 0);
  return index === undefined ? undefined : VERDICT.punched + index;
}

/** Sets the same socket options on a relayed connection as the two hosts set on their ends. */
function tune(socket: Socket, role: "control" | "data"): void {
  setUnsentMax(socket, UNSENT_BYTES_MAX);
  if (role === "control") setUrgent(socket);
  else {
    sendSteadily(socket);
    watchQueue(socket);
  }
}
