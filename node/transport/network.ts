/**
 * The interface to the network, for all other code. Every implementation passes `test/contract/network.contract.ts`.
 *
 * A channel carries whole frames in both directions and in order. `send` resolves when the transport has taken the
 * frame. If the reader stops reading, the sender has to wait. Failures are `NetworkError`s, except that an aborted
 * wait rejects with its signal's reason.
 */

import { toError } from "../../protocol/errors.ts";

export type HostId = string;

export interface Channel {
  readonly peer: HostId;
  readonly protocol: string;
  /** See `Connection.hasPipeline`. */
  readonly hasPipeline?: boolean;
  /**
   * Sends a frame, after waiting while the transport is full. Rejects when the channel is closed or lost.
   *
   * The parts of a frame are sent one after the other without being copied together. They must not change afterwards,
   * because they may still be in a queue when `send` resolves. Only a buffer of `bulk-buffers.ts` may be recycled then.
   * Concurrent sends keep the order of their calls; each
   * waiting caller holds one frame in memory. A send that is aborted while it waits may still arrive.
   */
  send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void>;
  /**
   * Returns the frames that the peer sends. Ends only if the peer ended the channel on purpose. If the connection is
   * cut, returns the complete frames that still arrived, then throws NETWORK_LOST. There may be one reader at a time;
   * the next reader continues where the last one stopped. A frame belongs to its reader and is never changed again.
   */
  frames(signal?: AbortSignal): AsyncGenerator<Uint8Array>;
  /**
   * Sends every frame of `source`, then ends this side. If `source` throws, the channel is aborted, so that the peer
   * never takes an interrupted transfer for a complete one.
   */
  readonly sink: (source: FrameSource) => Promise<void>;
  /** Ends this side of the channel. All frames that were sent before still arrive. The peer may go on sending. */
  close(signal?: AbortSignal): Promise<void>;
  /** Ends the channel at once. The peer gets the same error as when a connection is lost. */
  abort(error: Error): void;
}

export type FrameSource =
  Iterable<Uint8Array | readonly Uint8Array[]> | AsyncIterable<Uint8Array | readonly Uint8Array[]>;

/**
 * The speed of a link. `isAssumed`: too little was sent to measure it, so it is a guess. `isAtLeast`: the link was not
 * kept busy, and may be faster. `isNear`: the other host is probably at the same site.
 */
export type Pace = {
  bytesPerSecond: number;
  isAssumed?: boolean;
  isAtLeast?: boolean;
  isNear?: boolean;
};

/**
 * How a connection reaches its peer. `direct`: one of the hosts has dialled the other. `punched`: they have met at a
 * relay, and opened a hole through their routers. `relayed`: the relay copies their bytes.
 */
export type Way = { kind: "direct" } | { kind: "punched" } | { kind: "relayed"; relay: HostId };

/** A connection with one other host, which carries any number of channels. */
export interface Connection {
  readonly peer: HostId;
  readonly direction: "inbound" | "outbound";
  /** The peer's IP address, as this host sees it; undefined if the connection has ended, or has none. */
  readonly remoteIp?: string | undefined;
  /** If this is absent, the connection is direct. If it is relayed, `remoteIp` is the relay's. */
  readonly way?: Way;
  /** Whether the frames travel in a pipeline (`pipeline/`). The peer then is newer than 0.6.0. */
  readonly hasPipeline?: boolean;
  open(protocol: string, signal?: AbortSignal): Promise<Channel>;
  /**
   * Like `open`, but does not wait for the peer, which saves a round trip. If the peer does not speak the protocol, the
   * channel fails later with NETWORK_NO_PROTOCOL.
   */
  openEarly(protocol: string, signal?: AbortSignal): Promise<Channel>;
  /**
   * Measures one round trip through the peer's event loop, in milliseconds. The ping waits behind data that is being
   * sent.
   */
  ping(signal?: AbortSignal): Promise<number>;
  /**
   * Tunes TCP for bulk data (`steady-sending.ts`): no pauses on a short path, because a frozen guest may wait for the
   * data, more data in flight on a long one, and no long queue on a slow one (`queue-watch.ts`). Does nothing if the
   * system does not allow it.
   */
  sendSteadily(): void;
  /**
   * Keeps the connection open during a stall, for callers that cannot reconnect. By default, a data connection through
   * a NAT or relay is cut after a few seconds without an answer (`meeting/path-watch.ts`).
   */
  outlastSilence?(): void;
  /**
   * Returns how fast data from this host reaches the peer; undefined if that is not known yet, or cannot be known. A
   * connection on which little was sent does not count as slow.
   */
  pace(): Pace | undefined;
  /** Returns the link's bytes per second, if it has lately held data back or leads to another site. Only a pipeline knows that. */
  linkLimit?(): number | undefined;
  /** True if the kernel has sent all that it was given, so that the link waits for this host. */
  isIdle?(): boolean;
  /** Bytes written to the socket, including handshake and framing. Still readable after the connection ends. */
  bytesSent(): number;
  bytesReceived(): number;
  /** How many of the sent bytes the peer's kernel has acknowledged; 0 if that cannot be known. */
  bytesArrived(): number;
  /** Calls `listener` once, when the connection ends for any reason. Returns a function that removes the listener. */
  onClose(listener: (error: Error | undefined) => void): () => void;
  /**
   * Closes the connection. Aborts channels that their users have not closed, so that the peer does not take their
   * data for complete.
   */
  close(): Promise<void>;
}

/** Serves a channel that another host has opened. If it throws, only that channel is aborted. */
export type ChannelHandler = (channel: Channel, connection: Connection) => void | Promise<void>;

export interface Network {
  readonly self: HostId;
  /** This host's dialable multiaddrs, each with its id. Empty behind a NAT. */
  addresses(): readonly string[];
  /** Always opens a new connection, even if one exists. Resolves when the peer has answered on it. */
  dial(address: string, signal?: AbortSignal): Promise<Connection>;
  /** All open connections, whichever host dialled. */
  connections(): readonly Connection[];
  handle(protocol: string, handler: ChannelHandler): Promise<void>;
  start(): Promise<void>;
  /** Aborts all channels, closes every connection and stops listening. */
  stop(): Promise<void>;
}

/** Implements `Channel.sink`. */
export async function sendAll(channel: Channel, source: FrameSource): Promise<void> {
  try {
    for await (const frame of source) await channel.send(frame);
    await channel.close();
  } catch (error) {
    channel.abort(toError(error));
    throw error;
  }
}
