/**
 * The connection for bulk data, which migrations, recovery points, layers and restores use. It tunes TCP, keeps the
 * link's queue short, notices a peer that hangs, and sends data compressed and within a rate limit.
 *
 * A new sender uses `sender`. The frames of migrations and recovery points have their own format, which `Packer`
 * compresses.
 */

import { backOffMs } from "../../../protocol/back-off.ts";
import type { Channel, Connection, Network } from "../../transport/network.ts";
import { FrameQueue } from "./frame-queue.ts";
import { FASTEST_LEVEL, framesAhead, levelFor } from "./packing/level.ts";
import { encodePiece, PIECE_BYTES_MAX } from "./packing/piece.ts";
import type { RateLimiter } from "./rate-limiter.ts";
import { wait, watchForStall } from "./stall-watch.ts";

export type BulkDeps = { network: Pick<Network, "dial">; link: { stallTimeoutMs: number } };

/** `pieces` queues the bytes as frames that `decodePiece` reads, and resolves like `FrameQueue.add`. */
export type PieceSender = { queue: FrameQueue; pieces(bytes: Uint8Array): Promise<void> };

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

  /** Connects to `address`. `signal` aborts only the dial, not the open connection. */
  static async dial(deps: BulkDeps, address: string, signal: AbortSignal): Promise<BulkConnection> {
    return new BulkConnection(await deps.network.dial(address, signal), deps);
  }

  /** Without `link`, only the peer watches for a stall. */
  constructor(connection: Connection, { link }: Partial<BulkDeps> = {}) {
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

  /** Other frames must go through the result's `queue` too, until that is drained. */
  sender(channel: Channel, limiter: RateLimiter): PieceSender {
    const { connection, signal } = this;
    const queue = new FrameQueue(channel, {
      limiter,
      signal,
      aheadMax: () => framesAhead(connection, limiter),
    });
    const pieces = async (bytes: Uint8Array): Promise<void> => {
      for (let offset = 0; offset < bytes.length; ) {
        const length = Math.min(bytes.length - offset, PIECE_BYTES_MAX, limiter.pieceBytesMax);
        const piece = Buffer.from(bytes.buffer, bytes.byteOffset + offset, length);
        // A link that is not measured yet may be thin.
        const level = levelFor(connection, limiter) ?? (connection.pace() ? undefined : FASTEST_LEVEL);
        await queue.add(encodePiece(piece, level));
        offset += length;
      }
    };
    return { queue, pieces };
  }

  /** Stops using the connection, and leaves it to the peer to close it. */
  async release(): Promise<void> {
    this.#ended.abort(new LinkLost("the connection was closed"));
    await this.#watch?.stop();
  }

  /** Closes the connection. Never rejects. */
  async close(): Promise<void> {
    await this.release();
    await this.connection.close().catch(() => undefined);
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
