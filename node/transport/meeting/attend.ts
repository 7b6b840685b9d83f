/** A host's part in a meeting (`wire.ts`): it dials the relay, tries to punch a hole, and ends up with one socket. */

import { isIPv6, type Socket } from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { untilAborted } from "../../../storage/queues.ts";
import { setRoundTripBeyond } from "../socket-options.ts";
import { beginConnecting, connectToAny, type IsNarrow } from "./sockets.ts";
import { canonicalIp, globalIpv6, mayPunch } from "./targets.ts";
import {
  decodeIntroduction,
  type Endpoint,
  encodeHello,
  INTRODUCTION_SIZE,
  type Introduction,
  readExactly,
  VERDICT,
} from "./wire.ts";

/** Rounds of hole punching. The last attempt lasts two rounds, enough for the kernel's SYN retry after 1 s. */
const ROUNDS = 6;
const ROUND_MS = 200;
/** How long to wait for the second endpoint once the first has connected. The peer may see the opposite order. */
const GRACE_MS = 50;
const WAIT_MAX_MS = 1_000;

/** The endpoints that a host dials for a rendezvous, and the ticket that it presents. */
export type Seat = { endpoints: readonly Endpoint[]; ticket: string };

export type Attended = { socket: Socket; isPunched: boolean };

type How = { isNarrow: IsNarrow; signal: AbortSignal };

/** Gets a socket to the peer via a relay. Undefined if hole punching fails and the relay does not forward traffic. */
export async function attend({ endpoints, ticket }: Seat, how: How): Promise<Attended | undefined> {
  const { signal } = how;
  const leg = await connectToAny(endpoints, how);
  let holes: (Socket | undefined)[] = [];
  let kept: Socket | undefined;
  try {
    const own = { host: leg.localAddress ?? "", port: leg.localPort ?? 0 };
    const ipv6 = globalIpv6();
    const ownIpv6 = ipv6 === undefined ? undefined : { host: ipv6, port: own.port };
    leg.write(encodeHello({ ticket, ipv6: ownIpv6 }));
    const introduction = decodeIntroduction(await readExactly(leg, INTRODUCTION_SIZE, signal));
    holes = await punchAll(introduction, [own, ownIpv6], how);
    leg.write(Uint8Array.of(holes.reduce((bits, hole, index) => bits | (hole ? 1 << index : 0), 0)));
    const verdict = (await readExactly(leg, 1, signal)).readUInt8();
    if (verdict === VERDICT.relayed) setRoundTripBeyond(leg, introduction.beyondMs);
    kept = verdict === VERDICT.relayed ? leg : holes[verdict - VERDICT.punched];
    return kept === undefined ? undefined : { socket: kept, isPunched: kept !== leg };
  } finally {
    for (const socket of [leg, ...holes]) if (socket !== kept) socket?.destroy();
  }
}

/** Connects directly to a member, and identifies this host with a one-time ticket. */
export async function knock({ endpoints, ticket }: Seat, how: How): Promise<Socket> {
  const socket = await connectToAny(endpoints, how);
  try {
    socket.write(encodeHello({ ticket, ipv6: undefined }));
    await readExactly(socket, 1, how.signal);
    return socket;
  } catch (error) {
    socket.destroy();
    throw error;
  }
}

/** Tries hole punching on each pair of endpoints: local endpoint n to the peer's endpoint n. */
async function punchAll(
  { waitMs, endpoints }: Introduction,
  own: readonly (Endpoint | undefined)[],
  { isNarrow, signal }: How,
): Promise<(Socket | undefined)[]> {
  const enough = new AbortController();
  const until = AbortSignal.any([signal, enough.signal]);
  const punches = endpoints.map(async (named, index) => {
    const from = own[index];
    if (named === undefined || from === undefined || !mayPunch(named)) return undefined;
    const to = { host: canonicalIp(named.host)!, port: named.port };
    if (isIPv6(to.host) !== isIPv6(from.host)) return undefined;
    await pause(Math.min(waitMs, WAIT_MAX_MS));
    const hole = await punch(() => beginConnecting(to, { from, isNarrow }), until);
    if (hole !== undefined) setTimeout(() => enough.abort(), GRACE_MS);
    return hole;
  });
  return Promise.all(punches);
}

/**
 * Punches a hole by TCP simultaneous open: both hosts connect at the same moments. An unanswered attempt stays open. If
 * a router resets it, the retry waits for the next round, to keep the hosts in step.
 */
async function punch(begin: () => Socket, signal: AbortSignal): Promise<Socket | undefined> {
  const connected = Promise.withResolvers<Socket>();
  const startMs = performance.now();
  let attempt: Socket | undefined;
  for (let round = 1; round <= ROUNDS && !signal.aborted; round++) {
    if (round < ROUNDS && (attempt === undefined || attempt.destroyed)) {
      const socket = begin();
      attempt = socket.once("connect", () => connected.resolve(socket));
    }
    const roundEnd = pause(Math.max(0, startMs + round * ROUND_MS - performance.now()), undefined);
    const hole = await untilAborted(Promise.race([connected.promise, roundEnd]), signal).catch(
      () => undefined,
    );
    if (hole !== undefined) return hole;
  }
  attempt?.destroy();
  return undefined;
}
