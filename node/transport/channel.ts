/**
 * Carries whole frames between two hosts over a libp2p stream (a `Channel`, see `network.ts`). On a connection with a
 * pipeline, the frames travel in the stream's `Flow`, and the stream only begins and ends the channel.
 *
 * Receiving: libp2p delivers bytes as they arrive, even if no code reads them. They go into a decoder. When the
 * decoder holds more than the high-water mark, the stream is paused: the muxer then grants the sender no more window,
 * and the sender stops. Below the low-water mark the stream is resumed. Never pause inside `resume()`: the muxer
 * would undo that, keep granting window, and reset the stream.
 *
 * The end: a cut connection closes a stream without an error, exactly like an orderly end. Only `remoteCloseWrite`
 * proves that the peer ended the stream on purpose, so nothing else ends `frames()`.
 */

import type { Stream, StreamCloseEvent } from "@libp2p/interface";
import { assert } from "../../protocol/errors.ts";
import { FRAME_BODY_SIZE_MAX } from "../../protocol/limits.ts";
import { lasting } from "../../storage/blocks/bulk-buffers.ts";
import { SerialQueue, untilAborted } from "../../storage/queues.ts";
import { drained } from "./drained.ts";
import { NetworkError } from "./errors.ts";
import { encodeFrame, FRAME_HEADER_SIZE, FrameDecoder, sizeOf } from "./framing.ts";
import { type Channel, type FrameSource, type HostId, sendAll } from "./network.ts";
import type { Flow } from "./pipeline/flow.ts";

/** The largest frame of the protocol: its body, and room for its header. */
const FRAME_SIZE_MAX = FRAME_BODY_SIZE_MAX + 64;

export type StreamChannelOptions = {
  /** Largest frame in either direction, in bytes. The four bytes for the frame's length do not count. */
  frameSizeMax?: number;
  /**
   * How many received bytes are held for a slow reader before the sender is stopped. Must hold at least one whole
   * frame.
   */
  receiveBufferSizeMax?: number;
};

export class StreamChannel implements Channel {
  readonly peer: HostId;
  readonly sink = (source: FrameSource): Promise<void> => sendAll(this, source);

  readonly #stream: Stream;
  readonly #flow: Flow | undefined;
  readonly #decoder = new FrameDecoder();
  readonly #frameSizeMax: number;
  readonly #highWaterMark: number;
  readonly #lowWaterMark: number;

  /** The peer has ended its side. Bytes that it sent before may still wait in the stream. */
  #peerEnded = false;
  /** The peer has ended its side, and the decoder has all its bytes: a lost connection no longer matters. */
  #complete = false;
  #failure: Error | undefined;
  #resuming = false;
  #reading = false;
  #wake: (() => void) | undefined;

  readonly #sends = new SerialQueue();
  #closing: Promise<void> | undefined;

  constructor(
    { stream, peer, flow }: { stream: Stream; peer: HostId; flow?: Flow | undefined },
    options: StreamChannelOptions = {},
  ) {
    this.peer = peer;
    this.#stream = stream;
    this.#flow = flow;
    if (flow !== undefined) flow.onFrame = () => this.#wake?.();
    this.#frameSizeMax = options.frameSizeMax ?? FRAME_SIZE_MAX;
    const frameWithHeader = this.#frameSizeMax + FRAME_HEADER_SIZE;
    this.#highWaterMark = options.receiveBufferSizeMax ?? Math.max(1 << 20, frameWithHeader);
    // The buffer must hold a whole frame. Otherwise the stream could be paused while the reader waits for the
    // rest of one.
    assert(this.#highWaterMark >= frameWithHeader, "receiveBufferSizeMax must hold one whole frame");
    this.#lowWaterMark = this.#highWaterMark >> 1;

    // The peer may have ended its side before this object existed. A lost connection also closes that side, but then
    // the stream is not open any more.
    this.#peerEnded = stream.remoteWriteStatus === "closed" && stream.status === "open";
    this.#noteComplete();
    if (stream.status !== "open") {
      this.#failure = this.#lost(`the network stream is ${stream.status}`);
      flow?.end(this.#failure);
    }
    stream.addEventListener("message", (event) => this.#onMessage(event.data));
    stream.addEventListener("remoteCloseWrite", () => this.#onPeerEnded());
    stream.addEventListener("close", (event) => this.#onClose(event));
  }

  get protocol(): string {
    return this.#stream.protocol;
  }

  get hasPipeline(): boolean {
    return this.#flow !== undefined;
  }

  /** Resolves when this host's `close` has finished; undefined before `close`. Never rejects. */
  get closing(): Promise<void> | undefined {
    return this.#closing?.catch(() => undefined);
  }

  send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void> {
    if (this.#closing !== undefined) return Promise.reject(this.#notWritable());
    const parts = frame instanceof Uint8Array ? [frame] : frame;
    return this.#sends.run(() => this.#write(parts, signal), signal);
  }

  async *frames(signal?: AbortSignal): AsyncGenerator<Uint8Array> {
    assert(!this.#reading, "a channel has one reader at a time");
    this.#reading = true;
    const onAbort = (): void => this.#wake?.();
    signal?.addEventListener("abort", onAbort);
    try {
      for (;;) {
        signal?.throwIfAborted();
        const frame = this.#nextFrame();
        if (frame !== undefined) {
          if (this.#decoder.sizeBytes <= this.#lowWaterMark) this.#resume();
          yield frame;
        } else if (this.#failure !== undefined) {
          throw this.#failure;
        } else if (this.#complete) {
          if (this.#decoder.sizeBytes > 0) throw this.#truncated();
          return;
        } else if (this.#stream.readStatus === "paused") {
          this.#resume();
        } else {
          await new Promise<void>((resolve) => {
            this.#wake = resolve;
          });
          this.#wake = undefined;
        }
      }
    } finally {
      this.#reading = false;
      signal?.removeEventListener("abort", onAbort);
    }
  }

  close(signal?: AbortSignal): Promise<void> {
    this.#closing ??= this.#sends.run(() => this.#end(signal));
    return untilAborted(this.#closing, signal);
  }

  abort(error: Error): void {
    this.#failure ??= error;
    this.#decoder.clear();
    this.#flow?.clear();
    this.#stream.abort(error);
    this.#wake?.();
  }

  async #write(parts: readonly Uint8Array[], signal: AbortSignal | undefined): Promise<void> {
    signal?.throwIfAborted();
    const sizeBytes = sizeOf(parts);
    if (sizeBytes > this.#frameSizeMax) throw this.#tooLarge(sizeBytes);
    await this.#guarded(signal, async () => {
      if (this.#flow !== undefined) return this.#flow.send(parts, sizeBytes);
      // The queue may still be full: a send that was aborted while it waited has left its frame there. So
      // check for space again.
      await drained(this.#stream, signal);
      this.#stream.send(encodeFrame(parts.map(lasting), sizeBytes));
      await drained(this.#stream, signal);
    });
  }

  async #end(signal: AbortSignal | undefined): Promise<void> {
    await this.#guarded(signal, async () => {
      await drained(this.#stream, signal);
      await this.#stream.close(signal === undefined ? {} : { signal });
    });
  }

  /** Runs `work` if this side of the channel is open, else fails. Turns failures into `NetworkError`s. */
  async #guarded(signal: AbortSignal | undefined, work: () => Promise<void>): Promise<void> {
    if (this.#stream.writeStatus !== "writable") throw this.#notWritable();
    try {
      await work();
    } catch (error) {
      if (signal?.aborted) throw signal.reason;
      throw this.#failure ?? this.#lost("an error occurred while sending", error);
    }
  }

  #nextFrame(): Uint8Array | undefined {
    const frame = this.#flow?.next();
    const announced = frame?.length ?? this.#decoder.announcedSize();
    if (announced !== undefined && announced > this.#frameSizeMax) {
      const error = this.#tooLarge(announced);
      this.abort(error);
      throw error;
    }
    return frame ?? this.#decoder.next();
  }

  #onMessage(data: Parameters<FrameDecoder["push"]>[0]): void {
    // Ignore bytes that arrive after this channel was aborted: no code reads them any more.
    if (this.#stream.status === "aborted") return;
    this.#decoder.push(data);
    if (!this.#resuming) this.#pauseIfFull();
    this.#noteComplete();
    this.#wake?.();
  }

  #onPeerEnded(): void {
    this.#peerEnded = true;
    this.#noteComplete();
    this.#wake?.();
  }

  #onClose(event: StreamCloseEvent): void {
    if (event.error?.name === "UnsupportedProtocolError") {
      const detail = { code: "NETWORK_NO_PROTOCOL", peer: this.peer, protocol: this.protocol } as const;
      this.#failure ??= new NetworkError(detail, { cause: event.error });
    }
    if (!this.#peerEnded || (event.error !== undefined && !this.#complete)) {
      this.#failure ??= this.#lost("the connection was cut, or the other host aborted it", event.error);
    }
    this.#flow?.end(event.error ?? new Error("the network stream has closed"));
    this.#wake?.();
  }

  /**
   * Notes when the decoder has everything that the peer sent. That is so when the peer has ended its side and the
   * stream's buffer is empty.
   */
  #noteComplete(): void {
    if (this.#peerEnded && this.#stream.readBufferLength === 0) this.#complete = true;
  }

  #pauseIfFull(): void {
    if (this.#decoder.sizeBytes < this.#highWaterMark || this.#stream.readStatus !== "readable") return;
    this.#stream.pause();
  }

  #resume(): void {
    if (this.#stream.readStatus !== "paused") return;
    this.#resuming = true;
    try {
      this.#stream.resume();
    } catch {
      // Ignore this error. `resume` has already delivered the buffered bytes. It failed only when it told the peer
      // that there is space again, because the connection is gone. The close event reports that.
    } finally {
      this.#resuming = false;
    }
    this.#pauseIfFull();
    this.#noteComplete();
  }

  #notWritable(): Error {
    if (this.#closing !== undefined && this.#failure === undefined) {
      return new NetworkError({ code: "NETWORK_CLOSED", peer: this.peer, what: "channel" });
    }
    return this.#failure ?? this.#lost(`the network stream is ${this.#stream.status}`);
  }

  #lost(reason: string, cause?: unknown): NetworkError {
    return new NetworkError(
      { code: "NETWORK_LOST", peer: this.peer, reason },
      cause === undefined ? undefined : { cause },
    );
  }

  #tooLarge(sizeBytes: number): NetworkError {
    const limitBytes = this.#frameSizeMax;
    return new NetworkError({ code: "NETWORK_FRAME_TOO_LARGE", peer: this.peer, sizeBytes, limitBytes });
  }

  #truncated(): NetworkError {
    const { sizeBytes } = this.#decoder;
    return new NetworkError({ code: "NETWORK_FRAME_TRUNCATED", peer: this.peer, sizeBytes });
  }
}
