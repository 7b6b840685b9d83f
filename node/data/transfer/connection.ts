/**
 * The connection for bulk data, which migrations, recovery points, layers and restores use. It tunes TCP, keeps the
 * link's queue short, notices a peer that hangs, and sends data compressed and within a rate limit. On a fast
 * link, it spreads the long frames of one channel over lanes (`lanes/`).
 *
 * A new sender uses `send`. The frames of migrations and recovery points have their own format, which `Packer`
 * compresses.
 */

import { backOffMs } from "../../../protocol/back-off.ts";
import { takeBuffer } from "../../../storage/blocks/lane-buffers.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { Channel, Connection, Network, Pace } from "../../transport/network.ts";
import type { HostLanes } from "./lanes/host-lanes.ts";
import type { SendingChannel, Transfer } from "./lanes/sending-channel.ts";
import { lengthOf } from "./outbox.ts";
import { compressionFor } from "./packing/level.ts";
import { encodePiece, PIECE_BYTES_MAX } from "./packing/piece.ts";
import type { RateLimiter } from "./rate-limiter.ts";
import { wait, watchForStall } from "./stall-watch.ts";

/** Without `lanes`, all data stays on the one connection. */
export type WithLanes = { lanes?: HostLanes | undefined };
export type BulkDeps = WithLanes & { network: Pick<Network, "dial">; link: { stallTimeoutMs: number } };

const FASTEST_LEVEL = 1;
const RECONNECT_DELAY = { firstMs: 200, maxMs: 5_000 };

/** The other host cannot be reached for now. */
export class LinkLost extends Error {
  override readonly name = "LinkLost";
}

export class BulkConnection {
  readonly connection: Connection;
  readonly #lanes: HostLanes | undefined;
  #sending: SendingChannel | undefined;
  readonly #ended = new AbortController();
  readonly #watch: { stop(): Promise<void> } | undefined;
  /** Aborted with `LinkLost` when the peer hangs, and by `release` and `close`. */
  readonly signal = this.#ended.signal;
  /** Called when the peer hangs. The connection stays open until `close`. */
  onStall: ((error: LinkLost) => void) | undefined;

  /** Connects to `address`. `signal` aborts only the dial, not the open connection. */
  static async dial(deps: BulkDeps, address: string, signal: AbortSignal): Promise<BulkConnection> {
    return new BulkConnection(await deps.network.dial(address, signal), deps);
  }

  /** Without `link`, only the peer watches for a stall. */
  constructor(connection: Connection, { link, lanes }: WithLanes & { link?: BulkDeps["link"] } = {}) {
    this.#lanes = lanes;
    this.connection = connection;
    connection.sendSteadily();
    const onStall = ({ message }: Error): void => {
      const error = new LinkLost(message);
      this.#ended.abort(error);
      this.onStall?.(error);
    };
    const watched = {
      ping: (signal?: AbortSignal) => connection.ping(signal),
      bytesReceived: () => connection.bytesReceived(),
      bytesArrived: () => connection.bytesArrived() + (this.#sending?.bytesSent ?? 0),
    };
    this.#watch = link && watchForStall(watched, { ...link, onStall });
  }

  open(protocol: string, signal: AbortSignal): Promise<Channel> {
    return this.connection.open(protocol, AbortSignal.any([signal, this.signal]));
  }

  /** Returns the channel to send bulk data on, in place of a new `channel`. The peer calls `receiving`. */
  sending(channel: Channel, transfer: Transfer): Channel {
    this.#sending = this.#lanes?.sending(channel, this.connection, transfer);
    return this.#sending ?? channel;
  }

  receiving(channel: Channel): Channel {
    return this.#lanes?.receiving(channel, this.connection) ?? channel;
  }

  get lanes(): Readonly<Pick<SendingChannel, "hasLanes" | "wideLanes" | "lanesMax" | "load">> {
    return this.#sending ?? { hasLanes: false, wideLanes: 0, lanesMax: 0, load: 0 };
  }

  /** Allocates a buffer for a frame's data. A lane sends it without copying, which leaves the buffer empty. */
  readonly allocate = (bytes: number): Buffer =>
    this.lanes.hasLanes ? takeBuffer(bytes) : Buffer.allocUnsafeSlow(bytes);

  /** Like `Connection.pace`, with the lanes. */
  pace(): Pace | undefined {
    return this.#sending?.pace() ?? this.connection.pace();
  }

  /** Like `Connection.bytesSent`, with the lanes. */
  bytesSent(): number {
    return this.connection.bytesSent() + (this.#sending?.bytesSent ?? 0);
  }

  /** Sends the bytes as frames that `decodePiece` reads. Returns how many bytes these frames had. */
  async send(channel: Channel, bytes: Uint8Array, limiter: RateLimiter): Promise<number> {
    let sentBytes = 0;
    for (let offset = 0; offset < bytes.length; ) {
      const length = Math.min(bytes.length - offset, PIECE_BYTES_MAX, limiter.pieceBytesMax);
      const piece = Buffer.from(bytes.buffer, bytes.byteOffset + offset, length);
      const frame = await encodePiece(piece, this.#levelFor(limiter));
      await untilAborted(Promise.resolve(limiter.take(lengthOf(frame))), this.signal);
      await channel.send(frame, this.signal);
      sentBytes += lengthOf(frame);
      offset += length;
    }
    return sentBytes;
  }

  /** Stops using the connection, and leaves it to the peer to close it. */
  async release(): Promise<void> {
    this.#ended.abort(new LinkLost("the connection was closed"));
    this.#sending?.dismissLanes();
    await this.#watch?.stop();
  }

  /** Closes the connection. Never rejects. */
  async close(): Promise<void> {
    await this.release();
    await this.connection.close().catch(() => undefined);
  }

  #levelFor({ bytesPerSecond }: RateLimiter): number | undefined {
    const linkBytesPerSecond = Math.min(this.pace()?.bytesPerSecond ?? Infinity, bytesPerSecond);
    return (
      compressionFor({ linkBytesPerSecond, spareCores: 1, slowness: 1 })?.level ??
      (this.lanes.hasLanes ? undefined : FASTEST_LEVEL)
    );
  }
}

/** Repeats `attempt`, with growing pauses, while it fails with an error for which `goesOnAfter` returns true. */
export async function retrying<T>(
  attempt: () => Promise<T>,
  { signal, goesOnAfter }: { signal: AbortSignal; goesOnAfter(error: unknown): boolean },
): Promise<T> {
  for (let failures = 0; ; failures++) {
    signal.throwIfAborted();
    try {
      return await attempt();
    } catch (error) {
      if (!signal.aborted && !goesOnAfter(error)) throw error;
      await wait(backOffMs(failures, RECONNECT_DELAY), signal);
    }
  }
}
