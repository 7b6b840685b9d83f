/**
 * A channel whose two ends are in this process. As on a real connection, a frame is copied when it is sent, and a sender
 * waits while the reader has one window of unread bytes.
 */

import { assert } from "../../protocol/errors.ts";
import { SerialQueue, untilAborted } from "../../storage/queues.ts";
import { ChannelQueue } from "./channel-queue.ts";
import { NetworkError } from "./errors.ts";
import { type Channel, type FrameSource, type HostId, sendAll } from "./network.ts";

const FRAME_SIZE_MAX = 2 << 20;
const WINDOW_SIZE_BYTES = 4 << 20;

/** One end of the channel. `onSent` gets the size that each of its frames would have on a connection. */
export type ChannelEnd = { host: HostId; frameSizeMax?: number; onSent?: (sizeBytes: number) => void };

/** Returns the two ends of a new in-memory channel. */
export function channelPair(
  protocol: string,
  [first, second]: readonly [ChannelEnd, ChannelEnd],
  windowSizeBytes = WINDOW_SIZE_BYTES,
): [MemoryChannel, MemoryChannel] {
  const there = new ChannelQueue(windowSizeBytes, first.onSent);
  const back = new ChannelQueue(windowSizeBytes, second.onSent);
  return [
    new MemoryChannel(
      { peer: second.host, protocol, out: there, in: back },
      first.frameSizeMax ?? FRAME_SIZE_MAX,
    ),
    new MemoryChannel(
      { peer: first.host, protocol, out: back, in: there },
      second.frameSizeMax ?? FRAME_SIZE_MAX,
    ),
  ];
}

type Ends = { peer: HostId; protocol: string; out: ChannelQueue; in: ChannelQueue };

export class MemoryChannel implements Channel {
  readonly peer: HostId;
  readonly protocol: string;
  readonly sink = (source: FrameSource): Promise<void> => sendAll(this, source);
  readonly #out: ChannelQueue;
  readonly #in: ChannelQueue;
  readonly #frameSizeMax: number;
  readonly #sends = new SerialQueue();
  #reading = false;
  #closing: Promise<void> | undefined;

  constructor(ends: Ends, frameSizeMax: number) {
    this.peer = ends.peer;
    this.protocol = ends.protocol;
    this.#out = ends.out;
    this.#in = ends.in;
    this.#frameSizeMax = frameSizeMax;
  }

  /** Resolves when the close that this host requested is done. Never rejects. */
  get closing(): Promise<void> | undefined {
    return this.#closing?.catch(() => undefined);
  }

  send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void> {
    if (this.#closing !== undefined) {
      return Promise.reject(new NetworkError({ code: "NETWORK_CLOSED", peer: this.peer, what: "channel" }));
    }
    const copy = new Uint8Array(Buffer.concat(frame instanceof Uint8Array ? [frame] : frame));
    if (copy.byteLength > this.#frameSizeMax) return Promise.reject(this.#tooLarge(copy.byteLength));
    return this.#sends.run(() => this.#out.push(copy, signal), signal);
  }

  async *frames(signal?: AbortSignal): AsyncGenerator<Uint8Array> {
    assert(!this.#reading, "a channel has one reader at a time");
    this.#reading = true;
    try {
      for (;;) {
        signal?.throwIfAborted();
        const frame = await this.#in.next(signal);
        if (frame === undefined) return;
        if (frame.byteLength > this.#frameSizeMax) {
          const error = this.#tooLarge(frame.byteLength);
          this.abort(error);
          throw error;
        }
        yield frame;
      }
    } finally {
      this.#reading = false;
    }
  }

  close(signal?: AbortSignal): Promise<void> {
    this.#closing ??= this.#sends.run(async () => this.#out.end());
    return untilAborted(this.#closing, signal);
  }

  abort(error: Error): void {
    this.#in.clear();
    this.#in.fail({ reader: error, writer: this.#lost("the other host aborted the transfer") });
    this.#out.fail({ reader: this.#lost("the other host aborted the transfer"), writer: error });
  }

  /** Call this when the connection is lost. A direction that has already ended gets no error. */
  lose(): void {
    const error = this.#lost("the connection was cut");
    this.#in.fail({ reader: error, writer: error });
    this.#out.fail({ reader: error, writer: error });
  }

  #lost(reason: string): NetworkError {
    return new NetworkError({ code: "NETWORK_LOST", peer: this.peer, reason });
  }

  #tooLarge(sizeBytes: number): NetworkError {
    const limitBytes = this.#frameSizeMax;
    return new NetworkError({ code: "NETWORK_FRAME_TOO_LARGE", peer: this.peer, sizeBytes, limitBytes });
  }
}
