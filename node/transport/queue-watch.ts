/**
 * Keeps bulk data from filling the queue of a slow link.
 *
 * CUBIC sends more and more until a packet is lost, and some routers and modems hold many seconds of packets before
 * they drop one. Gossip and the requests for leases wait in the same queue, so a VM with automatic failover would be
 * suspended. A connection whose round trips show such a queue is therefore limited to half of the link's rate, and the
 * limit then rises again.
 *
 * The kernel applies the limit, because megabytes are in the buffers already when the queue shows.
 */

import type { Socket } from "node:net";
import { setSendRateMax, type TcpInfo, tcpInfo } from "./socket-options.ts";

const POLL_EVERY_MS = 500;
const LONG_QUEUE_MS = 1_000;
/** A queueing delay this long endangers leases, whichever traffic causes it. */
const LONGEST_QUEUE_MS = 3_000;
const SHORT_QUEUE_MS = 250;
/** The longest plausible round trip, even by satellite. A higher minimum RTT includes queueing delay. */
const PATH_MAX_MS = 700;
/** A connection with fewer bytes in flight cannot be the one that fills the queue. */
const IN_FLIGHT_BYTES_MIN = 32 << 10;
/** Added at each increase of a rate limit, so that a slow connection catches up with a fast one on the same link. */
const RISE_BYTES_PER_SECOND = 4 << 10;

export type Limit = {
  bytesPerSecond: number;
  /** The rate at which the connection's data arrived when the queue was last too long. */
  linkBytesPerSecond: number;
  /** Whether the queue has been short since the rate limit was last lowered. */
  hasHelped: boolean;
};

type Measured = Pick<TcpInfo, "rttUs" | "minRttUs" | "inFlightBytes" | "deliveryRate">;

/** Watches the socket until it closes. Does nothing if the system does not measure connections. */
export function watchQueue(socket: Socket): void {
  let limit: Limit | undefined;
  let [changedAtMs, loweredAtMs] = [Number.NEGATIVE_INFINITY, Number.NEGATIVE_INFINITY];
  const look = (): void => {
    const info = socket.destroyed ? undefined : tcpInfo(socket);
    if (info === undefined) return;
    setTimeout(look, POLL_EVERY_MS).unref();
    const next = nextLimit(limit, info);
    const isLower = rateOf(next) < rateOf(limit);
    // A change takes one round trip to reach the peer, and another one to show in the measured rate.
    const isShown = performance.now() - (isLower ? loweredAtMs : changedAtMs) >= (2 * info.rttUs) / 1000;
    if (next === limit || !isShown) return;
    limit = next;
    changedAtMs = performance.now();
    if (isLower) loweredAtMs = changedAtMs;
    setSendRateMax(socket, limit?.bytesPerSecond);
  };
  setTimeout(look, POLL_EVERY_MS).unref();
}

/** Returns the limit that the connection should have now; undefined for none, and `limit` itself if nothing changes. */
export function nextLimit(limit: Limit | undefined, measured: Measured): Limit | undefined {
  const { rttUs, minRttUs, inFlightBytes, deliveryRate } = measured;
  if (!deliveryRate) return limit;
  const queueMs = rttUs / 1000 - Math.min(minRttUs / 1000, PATH_MAX_MS);
  const arrivingShare = deliveryRate / rateOf(limit);
  // If the limit has not helped, or data arrives at the full limit, then other traffic is filling the queue. Backing
  // off for that traffic would stop the transfer.
  const isTooLong = queueMs > (limit?.hasHelped === false ? LONGEST_QUEUE_MS : LONG_QUEUE_MS);
  if (isTooLong && arrivingShare < 0.85 && inFlightBytes >= IN_FLIGHT_BYTES_MIN)
    return { bytesPerSecond: deliveryRate / 2, linkBytesPerSecond: deliveryRate, hasHelped: false };
  if (limit === undefined) return undefined;
  const raised = (factor: number): Limit => ({
    ...limit,
    bytesPerSecond: limit.bytesPerSecond * factor + RISE_BYTES_PER_SECOND,
  });
  if (queueMs > SHORT_QUEUE_MS) {
    const isDraining = queueMs > LONG_QUEUE_MS && arrivingShare > 1.1;
    return isDraining || arrivingShare < 0.85 ? limit : raised(1.1);
  }
  // Sending at twice the link's measured rate has built no queue, so the link has become faster.
  if (limit.bytesPerSecond > 2 * limit.linkBytesPerSecond) return undefined;
  return { ...raised(limit.bytesPerSecond < 0.8 * limit.linkBytesPerSecond ? 1.25 : 1.1), hasHelped: true };
}

function rateOf(limit: Limit | undefined): number {
  return limit?.bytesPerSecond ?? Number.POSITIVE_INFINITY;
}
