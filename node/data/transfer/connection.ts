/**
 * The connection for bulk data, which migrations, recovery points, layers and restores use. It tunes TCP, keeps the
 * link's queue short, notices a peer that hangs, and sends data compressed and within a rate limit.
 *
 * A new sender uses `send`. The frames of migrations and recovery points have their own format, which `Packer`
 * compresses.
 */

import { backOffMs } from "../../../protocol/back-off.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { Channel, Connection, Network } from "../../network/network.ts";
import { lengthOf } from "./outbox.ts";
import { compressionFor } from "./packing/level.ts";
import { encodePiece, PIECE_BYTES_MAX } from "./packing/piece.ts";
import type { RateLimiter } from "./rate-limiter.ts";
import { wait, watchForStall } from "./stall-watch.ts";

export type BulkDeps = { network: Pick<Network, "dial">; link: { stallTimeoutMs: number } };

const FASTEST_LEVEL = 1;
const RECONNECT_DELAY = { firstMs: 200, maxMs: 5_000 };

/** The other host cannot be reached for now. */
export class LinkLost extends Error {
  override readonly name = "LinkLost";
}

export class BulkConnection {
  readonly connection: Connection;
  readonly #ended = new AbortController();
  readonly #watch: { stop(): Promise<void> } | undefined;
  /** Aborted with `LinkLost` when the peer hangs, and by `release` and `close`. */
  readonly signal = this.#ended.signal;
  /** Called when the peer hangs. The connection stays open until `close`. */
  onStall: ((error: LinkLost) => void) | undefined;

  /** `signal` ends only the dial. */
  static async dial(
    { network, link }: BulkDeps,
    address: string,
    signal: AbortSignal,
  ): Promise<BulkConnection> {
    return new BulkConnection(await network.dial(address, signal), link);
  }

  /** Without `link`, only the peer watches for a stall. */
  constructor(connection: Connection, link?: BulkDeps["link"]) {
    this.connection = connection;
    connection.sendSteadily();
    const onStall = ({ message }: Error): void => {
      const error = new LinkLost(message);
      this.#ended.abort(error);
      this.onStall?.(error);
    };
    this.#watch = link && watchForStall(connection, { ...link, onStall });
  }

  open(protocol: string, signal: AbortSignal): Promise<Channel> {
    return this.connection.open(protocol, AbortSignal.any([signal, this.signal]));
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
    await this.#watch?.stop();
  }

  /** Never rejects. */
  async close(): Promise<void> {
    await this.release();
    await this.connection.close().catch(() => undefined);
  }

  #levelFor({ bytesPerSecond }: RateLimiter): number {
    const linkBytesPerSecond = Math.min(this.connection.pace()?.bytesPerSecond ?? Infinity, bytesPerSecond);
    return compressionFor({ linkBytesPerSecond, spareCores: 1, slowness: 1 })?.level ?? FASTEST_LEVEL;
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
