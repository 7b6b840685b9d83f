/** Records how each socket reaches its peer: directly, by hole punching, or through a relay. */

import type { Socket } from "node:net";
import type { Way } from "./network.ts";

/** How a socket reaches its peer. `bytesPerSecondMax` is the relay's rate limit. */
export type SocketWay = { way: Way; bytesPerSecondMax?: number | undefined };

const DIRECT: SocketWay = { way: { kind: "direct" } };
const ways = new WeakMap<Socket, SocketWay>();

export function setWay(socket: Socket, way: SocketWay): void {
  ways.set(socket, way);
}

export function wayOf(socket: Socket): SocketWay {
  return ways.get(socket) ?? DIRECT;
}
