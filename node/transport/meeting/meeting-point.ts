/**
 * NAT traversal for one network. A "meeting" is a rendezvous of two hosts at a relay; `control/reach/` arranges it.
 * This file plays the host's and the relay's part, and watches connections through NATs and relays for stalls.
 */

import type { Socket } from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { messageOf } from "../../../protocol/errors.ts";
import { NetworkError } from "../errors.ts";
import type { Libp2pConnection } from "../libp2p-connection.ts";
import type { Connection, HostId, Way } from "../network.ts";
import type { NetworkLog } from "../network-log.ts";
import { ipOf } from "../own-addresses.ts";
import { setWay } from "../ways.ts";
import { type Appointment, MeetingFailure } from "./appointments.ts";
import { attend, knock, type Seat } from "./attend.ts";
import { PathWatch } from "./path-watch.ts";
import { type MeetingOrder, Relay } from "./relay.ts";
import { type IsNarrow, reset } from "./sockets.ts";
import { canonicalIp } from "./targets.ts";
import { type Arrival, TICKET_MS, Tickets } from "./tickets.ts";
import { decodeHello } from "./wire.ts";

/** TCP timeouts in a row that mean a stall. Lower for control connections, which are replaced before being cut. */
const TIMEOUTS_MAX = { control: 3, data: 4 };
/** A connection through a suspect relay has this long to show that it works. */
const DOUBT_MS = 1_500;
/** Minimum bytes that count as progress. A ping is too little: a hung relay's kernel still acknowledges it. */
const PROGRESS_BYTES_MIN = 4096;
/** If a connection stalls before this much has arrived, its path may lose large packets. */
const LARGE_BYTES = 64 << 10;

export type MeetingPointDeps = {
  role: "control" | "data";
  log: NetworkLog;
  connections(): Iterable<Libp2pConnection>;
  isMember(host: HostId): boolean;
  isNarrow: IsNarrow;
  suspectNarrow(ip: string | undefined): void;
  /** Makes the usual handshake over the socket, as the host that dials. */
  dialOver(socket: Socket, peer: HostId, signal: AbortSignal | undefined): Promise<Connection>;
  /** Treats the socket like one that the listener has accepted. */
  accept(socket: Socket): void;
};

export type Met = { socket: Socket; way: Way };

export class MeetingPoint {
  readonly relay: Relay;
  readonly #deps: MeetingPointDeps;
  readonly #tickets = new Tickets();
  readonly #paths = new PathWatch();
  readonly #stopped = new AbortController();
  /** This host's address after NAT, as each member last observed it. */
  readonly #outerIps = new Map<HostId, string>();
  #onStalled: (connection: Connection) => void = () => {};
  #onUnknownTicket: (arrival: Arrival) => boolean = () => false;

  constructor(deps: MeetingPointDeps) {
    this.#deps = deps;
    this.relay = new Relay({ role: deps.role, log: deps.log, tickets: this.#tickets, paths: this.#paths });
  }

  /** Calls `listener` again and again while a control connection is stalled. A stalled data connection is cut. */
  onStalled(listener: (connection: Connection) => void): void {
    this.#onStalled = listener;
  }

  /** Registers a handler for connections with an unknown ticket. It returns true if it takes the socket. */
  onUnknownTicket(listener: (arrival: Arrival) => boolean): void {
    this.#onUnknownTicket = listener;
  }

  /** This host's addresses after NAT, as the members observe them. */
  outerIps(): string[] {
    return [...new Set(this.#outerIps.values())].sort();
  }

  /** As a relay, prepares a rendezvous of two other hosts. Returns a ticket for each. */
  reserve(order: MeetingOrder): Promise<[string, string]> {
    return this.relay.reserve(order);
  }

  /** Meets the peer at a relay, and returns an unencrypted socket to it. Throws MeetingFailure. */
  async meet(appointment: Appointment, signal?: AbortSignal): Promise<Met> {
    const { peer, relay, bytesPerSecondMax } = appointment;
    const startMs = performance.now();
    const attended = await attend(appointment, this.#how(signal)).catch((cause: unknown) => {
      throw new MeetingFailure("failed", messageOf(cause), { cause });
    });
    if (attended === undefined) throw new MeetingFailure("no-hole", "hole punching failed");
    const { socket, isPunched } = attended;
    const way: Way = isPunched ? { kind: "punched" } : { kind: "relayed", relay };
    setWay(socket, { way, bytesPerSecondMax: isPunched ? undefined : bytesPerSecondMax });
    // End a stalled socket early, before the handshake times out. The connection gets its own watch later.
    this.#paths.watch(socket, { timeoutsMax: TIMEOUTS_MAX.data, onStalled: () => socket.destroy() });
    const tookMs = Math.round(performance.now() - startMs);
    this.#deps.log.info("met a host", { role: this.#deps.role, peer, relay, way: way.kind, tookMs });
    return { socket, way };
  }

  /** Meets the peer at a relay, then makes the handshake as the dialler. Throws MeetingFailure. */
  async dial(appointment: Appointment, signal?: AbortSignal): Promise<Connection> {
    const { socket, way } = await this.meet(appointment, signal);
    try {
      return await this.#deps.dialOver(socket, appointment.peer, signal);
    } catch (cause) {
      socket.destroy();
      throw new MeetingFailure(way.kind === "punched" ? "no-hole" : "failed", messageOf(cause), { cause });
    }
  }

  /** Meets a peer at a relay, at the peer's request. The peer then begins the handshake. */
  join(appointment: Appointment): void {
    this.meet(appointment).then(
      ({ socket }) => this.#deps.accept(socket),
      (error: unknown) =>
        this.#deps.log.debug("a meeting failed", { peer: appointment.peer, reason: messageOf(error) }),
    );
  }

  /** Connects to an inviting host through a relay that knows its invitation (`seat-address.ts`). Throws NetworkError. */
  async dialSeat(address: string, seat: Seat & { peer: HostId }, signal?: AbortSignal): Promise<Connection> {
    const unreachable = (reason: string): NetworkError =>
      new NetworkError({ code: "NETWORK_UNREACHABLE", address: address.split("/seat/")[0]!, reason });
    const attended = await attend(seat, this.#how(signal)).catch((error: unknown) => {
      if (signal?.aborted) throw signal.reason;
      throw unreachable(messageOf(error));
    });
    if (attended === undefined) throw unreachable("that host does not relay connections");
    return this.#deps.dialOver(attended.socket, seat.peer, signal).catch((error: unknown) => {
      attended.socket.destroy();
      throw error;
    });
  }

  /** Issues a ticket with which a member can open one unencrypted socket to this host. */
  expect(member: HostId): { ticket: string; socket: Promise<Socket> } {
    const { ticket, arrival } = this.#tickets.issue(member);
    const socket = arrival.then(async (arrived) => {
      await new Promise((sent) => arrived.socket.write(Uint8Array.of(1), sent));
      return arrived.socket;
    });
    socket.catch(() => undefined);
    return { ticket, socket };
  }

  /** Opens a plain socket to another host, with a ticket from that host's `expect`. */
  knock(seat: Seat, signal?: AbortSignal): Promise<Socket> {
    return knock(seat, this.#how(signal));
  }

  /** Handles an incoming rendezvous connection. If its ticket is unknown, resets it and returns false. */
  arrived(socket: Socket, hello: Buffer): boolean {
    const arrival = { socket, hello: decodeHello(hello) };
    const isTaken = this.#tickets.redeem(arrival) || this.#onUnknownTicket(arrival);
    if (!isTaken) reset(socket);
    return isTaken;
  }

  /** Watches a connection that passes a NAT router or a relay. */
  watch(connection: Libp2pConnection, socket: Socket): void {
    const timeoutsMax = TIMEOUTS_MAX[this.#deps.role];
    this.#paths.watch(socket, { timeoutsMax, onStalled: () => this.#stalled(connection) });
  }

  /** Records this host's address as a member has observed it on an outgoing connection. */
  seenAt(observed: string, connection: Libp2pConnection, socket: Socket): void {
    const [outer, own] = [canonicalIp(ipOf(observed)), canonicalIp(connection.localIp)];
    if (outer === undefined || own === undefined) return;
    // Ignore a loopback address: it comes from a tunnel, and says nothing about this host's network.
    if (outer === own || /^(?:127\.|::1$)/.test(outer)) return void this.#outerIps.delete(connection.peer);
    this.#outerIps.set(connection.peer, outer);
    this.watch(connection, socket);
  }

  /** Tests the connections that `relay` carries, and treats those without progress as stalled. */
  async doubt(relay: HostId): Promise<void> {
    const carried = [...this.#deps.connections()].filter(({ way }) => isRelayedBy(way, relay));
    const tests = carried.map(async (connection) => {
      const [received, arrived] = [connection.bytesReceived(), connection.bytesArrived()];
      // Ignore a failed ping: a closing connection refuses it at once, and still gets the full time to make progress.
      const timeUp = pause(DOUBT_MS, undefined, { ref: false });
      await Promise.any([connection.ping(AbortSignal.timeout(DOUBT_MS)), timeUp]);
      if (![...this.#deps.connections()].includes(connection)) return;
      const isTaking = connection.bytesArrived() - arrived >= PROGRESS_BYTES_MIN;
      if (connection.bytesReceived() === received && !isTaking) this.#stalled(connection);
    });
    await Promise.all(tests);
  }

  /** Cuts the relayed connections that involve a former member, as an endpoint or as the relay. */
  recheck(): void {
    const { isMember, connections } = this.#deps;
    this.relay.cut((host) => !isMember(host));
    for (const host of this.#outerIps.keys()) if (!isMember(host)) this.#outerIps.delete(host);
    for (const connection of [...connections()]) {
      const { way } = connection;
      if (way.kind === "relayed" && !isMember(way.relay))
        connection.abort(new Error("the host that relayed the connection was revoked"));
    }
  }

  async stop(): Promise<void> {
    this.#stopped.abort(new Error("this host's daemon is stopping"));
    this.relay.cut(() => true);
    this.#tickets.withdrawAll();
    await this.relay.meter.settle();
  }

  #stalled(connection: Libp2pConnection): void {
    const { role, log, suspectNarrow } = this.#deps;
    const { peer, way, isClosing, outlastsSilence } = connection;
    // Cut a stalled connection that is being closed: an orderly close needs the peer's answer.
    if (!isClosing && role === "control") this.#onStalled(connection);
    else if (isClosing || !outlastsSilence) {
      log.info("a path through a router or a relay has broken", { role, peer, way: way.kind });
      if (role === "data" && connection.bytesArrived() < LARGE_BYTES) suspectNarrow(connection.remoteIp);
      connection.abort(new Error("the path through a router or a relay has broken"));
    }
  }

  #how(signal: AbortSignal | undefined): { isNarrow: IsNarrow; signal: AbortSignal } {
    const limits = [this.#stopped.signal, AbortSignal.timeout(TICKET_MS), ...(signal ? [signal] : [])];
    return { isNarrow: this.#deps.isNarrow, signal: AbortSignal.any(limits) };
  }
}

function isRelayedBy(way: Way, relay: HostId): boolean {
  return way.kind === "relayed" && way.relay === relay;
}
