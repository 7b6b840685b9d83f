/**
 * Limits how many connections from other hosts may be in their handshake at the same time. Anyone who reaches the
 * port can open connections and send nothing. The limited places are shared out so that such connections cannot keep
 * honest hosts out. libp2p ends a handshake after ten seconds in any case. There are two groups of places ("rooms"):
 *
 *    strangers' room   for addresses that this host does not know
 *    members' room     for addresses of members, and for connections that have named a key of the cluster (`keyed-admission.ts`)
 *
 * A stranger gets no place in the members' room. If a room is full, a new connection takes the place of one that has
 * sent nothing, or that is slow. If one address has more places than the others, a connection from that address loses
 * its place. If all connections are making progress, the new one is refused, and its host dials again.
 */

import { isIPv6, type Socket } from "node:net";
import type { MultiaddrConnection } from "@libp2p/interface";
import { multiaddr } from "@multiformats/multiaddr";

/** Maximum number of concurrent handshakes in each pool ("room"): one for members, one for strangers. */
export const PLACES_MAX = 200;
/**
 * A connection is slow if it takes longer than this to name a key, which needs two round trips. The limit for the
 * rest of the handshake is higher, because both ends have to compute.
 */
const KEY_SLOW_MS = 500;
const REST_SLOW_MS = 3_000;
/** Maximum number of bytes that a host may send in its handshake. An honest one sends a few thousand. */
const HANDSHAKE_SIZE_MAX = 64 << 10;
/** Maximum number of addresses that are remembered because a member has connected from them. */
const SEEN_MAX = 4096;

type Place = {
  readonly source: string;
  readonly socket: Socket;
  readonly cut: (reason: string) => void;
  sinceMs: number;
  hasKey: boolean;
};

/**
 * Lets other code find a connection's place while the connection is in its handshake. The key is the `timeline`
 * object, which libp2p gives to both the TCP connection and the encrypted one.
 */
const places = new WeakMap<object, { keyNamed(): void }>();

/** Moves the handshake into the pool reserved for members. Call this when the peer has sent a known key id. */
export function keyWasNamed(raw: { timeline: object }): void {
  places.get(raw.timeline)?.keyNamed();
}

export class HandshakeRooms {
  readonly #strangers = new Room();
  readonly #members = new Room();
  readonly #isListed: (source: string) => boolean;
  /**
   * The addresses from which members have connected, the latest last. Members behind a NAT come from addresses that
   * the member list does not have.
   */
  readonly #seen = new Set<string>();

  constructor(isListed: (source: string) => boolean) {
    this.#isListed = isListed;
  }

  /** Remembers the address of a host that has proved to be a member. */
  sawMember(remoteAddress: string | undefined): void {
    if (remoteAddress === undefined) return;
    const source = sourceOf(remoteAddress);
    this.#seen.delete(source);
    this.#seen.add(source);
    if (this.#seen.size > SEEN_MAX) this.#seen.delete(this.#seen.values().next().value!);
  }

  /**
   * Gives the connection a place while it is in its handshake. Returns a function that frees the place; call it when
   * the handshake has ended. Throws if there is no place.
   */
  enter(raw: MultiaddrConnection, socket: Socket): () => void {
    const source = sourceOf(socket.remoteAddress ?? "");
    const isKnown = this.#seen.has(source) || this.#isListed(source);
    const cut = (reason: string): void => raw.abort(new Error(reason));
    const place: Place = { source, socket, cut, sinceMs: performance.now(), hasKey: false };
    let room = isKnown ? this.#members : this.#strangers;
    if (!room.take(place)) throw new Error("too many handshakes at once: try again");
    places.set(raw.timeline, {
      keyNamed: () => {
        if (place.hasKey || !room.has(place)) return;
        room.leave(place);
        room = this.#members;
        place.hasKey = true;
        place.sinceMs = performance.now();
        if (!room.take(place)) cut("too many handshakes of members at once: try again");
      },
    });
    const forget = limitBytes(raw, socket);
    return () => {
      places.delete(raw.timeline);
      room.leave(place);
      forget();
    };
  }
}

class Room {
  /** The handshake slots in use, oldest first. */
  readonly #places = new Set<Place>();

  has(place: Place): boolean {
    return this.#places.has(place);
  }

  leave(place: Place): void {
    this.#places.delete(place);
  }

  take(place: Place): boolean {
    if (this.#places.size >= PLACES_MAX) {
      const given = this.#givenUpFor(place.source);
      if (given === undefined) return false;
      this.#places.delete(given);
      given.cut("the connection was dropped for a newer one, because its handshake was too slow");
    }
    this.#places.add(place);
    return true;
  }

  #givenUpFor(source: string): Place | undefined {
    const counts = new Map<string, number>();
    for (const each of this.#places) counts.set(each.source, (counts.get(each.source) ?? 0) + 1);
    const [busiest, most] = [...counts].reduce((one, other) => (other[1] > one[1] ? other : one));
    const hasMore = most > (counts.get(source) ?? 0) + 1;
    const all = [...this.#places].filter((each) => !hasMore || each.source === busiest);
    const now = performance.now();
    const isSlow = ({ hasKey, sinceMs }: Place): boolean => {
      const [keyMs, restMs] = hasMore ? [0, KEY_SLOW_MS] : [KEY_SLOW_MS, REST_SLOW_MS];
      return now - sinceMs >= (hasKey ? restMs : keyMs);
    };
    return all.find(({ socket }) => socket.bytesRead === 0) ?? all.find(isSlow);
  }
}

/** Aborts a connection that sends more bytes than a handshake needs, so that it cannot fill this host's memory. */
function limitBytes(raw: MultiaddrConnection, socket: Socket): () => void {
  const connection = raw as MultiaddrConnection & { onData(data: Uint8Array): void };
  const { onData } = connection;
  connection.onData = (data) => {
    if (socket.bytesRead <= HANDSHAKE_SIZE_MAX) onData.call(connection, data);
    else
      connection.abort(
        new Error(`the other host sent over ${HANDSHAKE_SIZE_MAX} bytes before the end of the handshake`),
      );
  };
  return () => {
    connection.onData = onData;
  };
}

/** Returns the key by which connections are counted: the IPv4 address, or the IPv6 /64, which one host may own. */
export function sourceOf(address: string): string {
  const plain = address.replace(/^::ffff:(?=\d+\.)/i, "").split("%")[0]!;
  if (!isIPv6(plain)) return plain;
  return Buffer.from(multiaddr(`/ip6/${plain}`).bytes.subarray(1, 9)).toString("hex");
}

/** The same text as `sourceOf` returns, for the IP address in a multiaddr; undefined if it has no IP address. */
export function sourceOfMultiaddr(address: string): string | undefined {
  const [, ip] = /^\/ip[46]\/([^/]+)/.exec(address) ?? [];
  return ip === undefined ? undefined : sourceOf(ip);
}
