/**
 * The calls and messages between the daemon and the switch process. A switch process outlives updates of the package,
 * so raise `ORDERS_VERSION` with any change here that the other side would misread. The daemon then replaces it.
 */

import type { Socket } from "node:net";
import { createInterface } from "node:readline";
import { quietly } from "../../protocol/errors.ts";
import type { RpcPort } from "../system/rpc.ts";

export const ORDERS_VERSION = 1;

/** The names of the files in the switch's folder. */
export const ORDERS_SOCKET = "orders.sock";
export const HANDOVER_SOCKET = "handover.sock";
export const PID_FILE = "pid";

/** Says that a VM's network card is on this host. `mac` is the card's address as a number of 48 bits. */
export type Claim = { mac: number; domain: string; generation: number };

/** Everything that the switch knows of one network. */
export type NetworkOrder = {
  network: string;
  bridge: string;
  isTied: boolean;
  /** The hosts that may have a link. */
  admitted: readonly string[];
  /** The hosts with which this host wants a link. A link ends when neither of its hosts wants it. */
  wanted: readonly string[];
  claims: readonly Claim[];
};

/** How a link's connection reaches the other host. `by` is the id of the host that relays it. */
export type LinkWay = { kind: "direct" | "punched" | "relayed"; by?: string | undefined };

/**
 * Describes a new link. On a connection to `HANDOVER_SOCKET`, the daemon sends the tap's descriptor, the socket's
 * descriptor, and this as one line. The switch answers with a `HandoverAnswer`.
 */
export type Handover = {
  network: string;
  /** The bridge of which the tap is a port. */
  bridge: string;
  peer: string;
  /** Whether this host bridges the network to its LAN. Fixed for the life of the link. */
  isTied: boolean;
  /** True on the host that begins the TLS handshake. */
  isClient: boolean;
  /** The TLS pre-shared key, in hex. It is used for this link only. */
  key: string;
  way: LinkWay;
};

export type HandoverAnswer = { error?: string };

/** Counted since the link was connected. */
export type LinkCounts = {
  sentBytes: number;
  receivedBytes: number;
  /** Frames that were dropped because they had waited too long for the connection. */
  lateFrames: number;
  /** Frames that were dropped because another host has claimed their source address. */
  staleFrames: number;
  /** Broadcast and multicast frames that were dropped because there were too many. */
  floodFrames: number;
};

/** One connected link. The switch sends a list of all as the notice `links`: every second, and after each change. */
export type LinkReport = {
  network: string;
  peer: string;
  state: "up" | "standby" | "silent";
  sinceMs: number;
  isPeerTied: boolean;
  way: LinkWay;
  roundTripMs: number | undefined;
  counts: LinkCounts;
};

/** Payload of the `ended` notice, which the switch sends when a link closes. */
export type LinkEnd = { network: string; peer: string; reason: string };

/** The methods that the daemon calls on `ORDERS_SOCKET`. */
export type SwitchSide = {
  /** Returns `ORDERS_VERSION`. This method's signature must never change. */
  version(): number;
  links(): LinkReport[];
  /** Replaces all network settings. Before returning, cuts forbidden links and sends new MAC claims to the peers. */
  set(networks: readonly NetworkOrder[]): void;
};

/** Returns a port for `Rpc` that sends each message as one line of JSON. */
export function linePort(socket: Socket): RpcPort {
  return {
    post: (message) => void socket.write(`${JSON.stringify(message)}\n`),
    onMessage: (listener) =>
      createInterface({ input: socket })
        .on("error", () => undefined)
        .on("line", (line) => {
          const message = parsed(line);
          if (message !== undefined) listener(message);
        }),
    onClose: (listener) => socket.once("close", listener),
  };
}

/** Returns the first line of the connection, as parsed JSON. Rejects if the connection ends before. */
export async function firstLine(socket: Socket): Promise<unknown> {
  for await (const line of createInterface({ input: socket })) return JSON.parse(line);
  throw new Error("the other process has ended");
}

/** Parses a line of JSON. Undefined if it is truncated, as when its sender was killed. */
function parsed(line: string): unknown {
  return quietly(() => JSON.parse(line));
}
