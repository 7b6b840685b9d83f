/**
 * Makes plain TCP sockets between the control processes of two members, by the way that their control connection has
 * taken. Such a socket is for another process, which encrypts it with the key that comes with it.
 *
 *   opener ── offer: purpose, key, and a seat if the other host has to dial ──▶ acceptor
 *             one host dials the other and presents a ticket, or both meet at a relay
 *   opener ── take ──▶ acceptor
 *
 * Both hosts have stopped reading before either user gets the socket, so no byte of the users is left in this process.
 */

import { randomBytes } from "node:crypto";
import type { Socket } from "node:net";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { SOCKETS_PROTOCOL } from "../../../protocol/limits.ts";
import { nowhere } from "../../transport/dial-back.ts";
import { NetworkError } from "../../transport/errors.ts";
import { type Appointment, meetAtAnyRelay } from "../../transport/meeting/appointments.ts";
import type { Met } from "../../transport/meeting/meeting-point.ts";
import { renewed } from "../../transport/meeting/sockets.ts";
import { endpointsOf } from "../../transport/meeting/targets.ts";
import type { Connection, Way } from "../../transport/network.ts";
import { isDirect } from "../peers/links.ts";
import { answerOn, askHost, IdText } from "../peers/request.ts";
import type { ReachDeps } from "./reach-deps.ts";
import type { Relays } from "./relays.ts";
import { Hex16, NamedSeat, SEAT_ADDRESSES_MAX } from "./requests.ts";

const OPEN_TIMEOUT_MS = 30_000;
const OFFERS_PER_HOST_MAX = 256;
const DIRECT = "direct";

const Offer = z.object({
  ask: z.literal("offer"),
  id: Hex16,
  purpose: z.string().max(64),
  note: z.string().max(4096),
  key: z.string().regex(/^[0-9a-f]{64}$/),
  /** Who connects. `dial`: the opener, which asks for a seat (a ticket and addresses). A seat: the acceptor. */
  by: z.union([z.enum(["dial", "meeting"]), NamedSeat]),
});
type Offer = z.infer<typeof Offer>;

/** `from`: the relay that set up the socket, or `direct`. */
const Take = z.object({ ask: z.literal("take"), id: Hex16, from: IdText });

/**
 * `socket` is paused and has not read ahead. `key`: 32 random bytes that only the two hosts know. `note`: the opener's
 * text.
 */
export type PlainSocket = { socket: Socket; peer: string; way: Way; key: Buffer; note: string };

export type SocketUser = {
  /** Throws to refuse a socket before it is made. */
  check?(peer: string, note: string): void | Promise<void>;
  take(plain: PlainSocket): void;
};

type Offered = Offer & { peer: string; user: SocketUser; coming: Map<string, Promise<Met>>; end(): void };

export class PlainSockets {
  readonly #deps: ReachDeps;
  readonly #relays: Relays;
  readonly #users = new Map<string, SocketUser>();
  /** The sockets that peers have offered, by peer and socket id. */
  readonly #offered = new Map<string, Offered>();

  constructor(deps: ReachDeps, relays: Relays) {
    this.#deps = deps;
    this.#relays = relays;
  }

  accept(purpose: string, user: SocketUser): void {
    this.#users.set(purpose, user);
  }

  /** Rejects with a HostRefusal or a NetworkError. */
  async open(
    host: string,
    { purpose, note = "", signal: given }: { purpose: string; note?: string; signal?: AbortSignal },
  ): Promise<PlainSocket> {
    const { links } = this.#deps;
    const signal = AbortSignal.any([AbortSignal.timeout(OPEN_TIMEOUT_MS), ...(given ? [given] : [])]);
    const connection = await links.connect(host, SOCKETS_PROTOCOL, signal);
    const ask = (request: Offer | z.infer<typeof Take>): Promise<unknown> =>
      askHost(links, { host, protocol: SOCKETS_PROTOCOL }, request, signal);
    const [id, key] = [randomBytes(16).toString("hex"), randomBytes(32)];
    const offer = (by: Offer["by"]): Promise<unknown> =>
      ask({ ask: "offer", id, purpose, note, key: key.toString("hex"), by });
    const met = await this.#connect(connection, { id, offer, signal });
    const socket = renewed(met.socket);
    try {
      await ask({ ask: "take", id, from: met.from });
      return { socket, peer: host, way: met.way, key, note };
    } catch (error) {
      socket.destroy();
      throw error;
    }
  }

  serve(): Promise<void> {
    const question = z.discriminatedUnion("ask", [Offer, Take]);
    return answerOn(this.#deps.network, { protocol: SOCKETS_PROTOCOL, question }, (peer, request) =>
      request.ask === "offer" ? this.#consider(peer, request) : this.#take(peer, request),
    );
  }

  /** Joins the relay rendezvous for a socket that the peer has offered. Throws if there is no such offer. */
  join(appointment: Appointment, id: string | undefined): void {
    const { peer, relay } = appointment;
    const { coming } = this.#offerOf(peer, id);
    discard(coming.get(relay));
    const meeting = this.#deps.network.meetings.meet(appointment);
    meeting.catch(() => undefined);
    coming.set(relay, meeting);
  }

  stop(): void {
    for (const { end } of [...this.#offered.values()]) end();
  }

  async #connect(
    connection: Connection,
    { id, offer, signal }: { id: string; offer(by: Offer["by"]): Promise<unknown>; signal: AbortSignal },
  ): Promise<Met & { from: string }> {
    const { meetings } = this.#deps.network;
    const { peer } = connection;
    const unreachable = (cause: unknown): never => {
      const detail = {
        code: "NETWORK_UNREACHABLE",
        address: nowhere(peer),
        reason: messageOf(cause),
      } as const;
      throw new NetworkError(detail, { cause });
    };
    if (!isDirect(connection)) {
      await offer("meeting");
      const attend = async (at: Appointment): Promise<Met & { from: string }> => ({
        ...(await meetings.meet(at, signal)),
        from: at.relay,
      });
      return meetAtAnyRelay(this.#relays.arranger(peer, { lane: "socket", id }), attend, signal).catch(
        unreachable,
      );
    }
    // Dial this socket in the same direction as the control connection.
    if (connection.direction === "outbound") {
      const seat = NamedSeat.parse(await offer("dial"));
      return { ...(await this.#knock(connection, seat, signal).catch(unreachable)), from: DIRECT };
    }
    const { seat, met } = this.#expect(peer);
    await offer(seat).catch((error: unknown) => {
      discard(met);
      throw error;
    });
    return { ...(await met.catch(unreachable)), from: DIRECT };
  }

  async #consider(peer: string, offer: Offer): Promise<NamedSeat | undefined> {
    const user = this.#users.get(offer.purpose);
    if (user === undefined)
      throw new Error(`the other host does not accept connections for ${offer.purpose}`);
    await user.check?.(peer, offer.note);
    const name = `${peer} ${offer.id}`;
    const open = [...this.#offered.values()].filter((each) => each.peer === peer);
    if (open.length >= OFFERS_PER_HOST_MAX || this.#offered.has(name))
      throw new Error("too many connections are being set up at once");
    const coming = new Map<string, Promise<Met>>();
    const end = (): void => {
      clearTimeout(timer);
      this.#offered.delete(name);
      for (const met of coming.values()) discard(met);
    };
    const timer = setTimeout(end, OPEN_TIMEOUT_MS).unref();
    this.#offered.set(name, { ...offer, peer, user, coming, end });
    if (offer.by === "meeting") return undefined;
    if (offer.by === "dial") {
      const { seat, met } = this.#expect(peer);
      coming.set(DIRECT, met);
      return seat;
    }
    const connection = this.#deps.links.dialable(peer);
    if (connection === undefined) throw new Error("the other host cannot connect to this one");
    coming.set(DIRECT, this.#knock(connection, offer.by));
    await coming.get(DIRECT);
    return undefined;
  }

  async #take(peer: string, { id, from }: z.infer<typeof Take>): Promise<void> {
    const { user, coming, key, note, end } = this.#offerOf(peer, id);
    const arriving = coming.get(from);
    coming.delete(from);
    end();
    if (arriving === undefined) throw new Error("the other host has no connection through that relay");
    const { socket: met, way } = await arriving;
    const socket = renewed(met);
    try {
      user.take({ socket, peer, way, key: Buffer.from(key, "hex"), note });
    } catch (error) {
      socket.destroy();
      throw error;
    }
  }

  #offerOf(peer: string, id: string | undefined): Offered {
    const offered = this.#offered.get(`${peer} ${id}`);
    if (offered === undefined) throw new Error("the requested connection was never offered, or has expired");
    return offered;
  }

  #expect(peer: string): { seat: NamedSeat; met: Promise<Met> } {
    const { network } = this.#deps;
    const { ticket, socket } = network.meetings.expect(peer);
    const met = socket.then(directly);
    met.catch(() => undefined);
    return { seat: { ticket, addresses: network.addresses().slice(0, SEAT_ADDRESSES_MAX) }, met };
  }

  async #knock(
    { remoteIp = "" }: Connection,
    { ticket, addresses }: NamedSeat,
    signal?: AbortSignal,
  ): Promise<Met> {
    const seat = { ticket, endpoints: endpointsOf(remoteIp, addresses) };
    return directly(await this.#deps.network.meetings.knock(seat, signal));
  }
}

function directly(socket: Socket): Met {
  return { socket, way: { kind: "direct" } };
}

function discard(met: Promise<Met> | undefined): void {
  met?.then(
    ({ socket }) => socket.destroy(),
    () => undefined,
  );
}
