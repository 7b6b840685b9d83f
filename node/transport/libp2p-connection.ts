/** Implements `Connection` with one libp2p connection, and keeps track of its channels. */

import type { Socket } from "node:net";
import type { Connection as Libp2pStreams, Stream } from "@libp2p/interface";
import { PING_PROTOCOL } from "@libp2p/ping";
import { toError } from "../../protocol/errors.ts";
import { StreamChannel, type StreamChannelOptions } from "./channel.ts";
import { socketOf } from "./counted-tcp.ts";
import type { EarlyOptions } from "./early-streams.ts";
import { NetworkError } from "./errors.ts";
import type { Channel, Connection, HostId, Pace, Way } from "./network.ts";
import { PaceMeter } from "./pace.ts";
import { type Pipeline, pipelineOf } from "./pipeline/pipeline.ts";
import { watchQueue } from "./queue-watch.ts";
import { roundTrip } from "./round-trip.ts";
import { tcpInfo } from "./socket-options.ts";
import { sendSteadily } from "./steady-sending.ts";
import { wayOf } from "./ways.ts";

/** Maximum number of channels of one protocol on one connection, in each direction. libp2p's own limits are 32 and 64. */
export const CHANNELS_MAX = 4096;

/**
 * How long to wait for the answer to a ping if the caller gave no signal. The limit is high, because a slow answer
 * still shows that the peer is alive.
 */
const PING_TIMEOUT_MS = 10_000;

/** After this many TCP retransmission timeouts in a row (at least 3 s), `close` does not wait for the peer. */
const TIMEOUTS_MAX = 4;

export type Libp2pConnectionOptions = {
  channel: StreamChannelOptions;
  /** How long `close` waits until the data that was sent before has left. Then the connection is reset. */
  closeTimeoutMs: number;
  /** Called when the connection is closed while the peer acknowledges nothing. */
  onStalled?(): void;
};

const ENDED: readonly string[] = ["closed", "aborted", "reset"] satisfies Libp2pStreams["status"][];

export class Libp2pConnection implements Connection {
  readonly peer: HostId;

  readonly #streams: Libp2pStreams;
  readonly #socket: Socket;
  readonly #pipeline: Pipeline | undefined;
  readonly #options: Libp2pConnectionOptions;
  readonly #channels = new Set<StreamChannel>();
  #closing: Promise<void> | undefined;
  readonly #meter = new PaceMeter();
  #isSteady = false;
  #outlastsSilence = false;

  constructor(streams: Libp2pStreams, options: Libp2pConnectionOptions) {
    this.peer = streams.remotePeer.toString();
    this.#streams = streams;
    this.#socket = socketOf(streams);
    this.#pipeline = pipelineOf(this.#socket);
    this.#options = options;
  }

  get direction(): "inbound" | "outbound" {
    return this.#streams.direction;
  }

  /** The object that this connection shares with its underlying TCP connection. Used to match the two. */
  get timeline(): object {
    return this.#streams.timeline;
  }

  /** The name of the protocol that encrypts the connection, such as Noise or TLS. */
  get encryption(): string {
    return this.#streams.encryption ?? "none";
  }

  /** This host's own IP address on the connection; undefined if the connection has ended. */
  get localIp(): string | undefined {
    return plainIp(this.#socket.localAddress);
  }

  get remoteIp(): string | undefined {
    return plainIp(this.#socket.remoteAddress);
  }

  get hasPipeline(): boolean {
    return this.#pipeline !== undefined;
  }

  get way(): Way {
    return wayOf(this.#socket).way;
  }

  async open(protocol: string, signal?: AbortSignal): Promise<Channel> {
    return this.adopt(await this.#newStream(protocol, signal));
  }

  async openEarly(protocol: string, signal?: AbortSignal): Promise<Channel> {
    return this.adopt(await this.#newStream(protocol, signal, { isEarly: true }));
  }

  /**
   * Turns a new stream into a channel. Call it as soon as the stream appears, without an `await` before it. Otherwise
   * the stream's first bytes are lost, because no code reads them.
   */
  adopt(stream: Stream): StreamChannel {
    const flow = this.#pipeline?.claim(Number(stream.id));
    const channel = new StreamChannel({ stream, peer: this.peer, flow }, this.#options.channel);
    if (stream.status === "open") {
      this.#channels.add(channel);
      stream.addEventListener("close", () => this.#channels.delete(channel));
    }
    return channel;
  }

  /** Resolves when the peer has answered on this connection. This takes one round trip; `ping` takes two. */
  async answered(signal: AbortSignal): Promise<void> {
    const stream = await this.#newStream(PING_PROTOCOL, signal);
    stream.close({ signal }).catch((error: unknown) => stream.abort(toError(error)));
  }

  async ping(signal?: AbortSignal, sizeBytes?: number): Promise<number> {
    const timeout = AbortSignal.timeout(PING_TIMEOUT_MS);
    const bounded = signal === undefined ? timeout : AbortSignal.any([signal, timeout]);
    const stream = await this.#newStream(PING_PROTOCOL, bounded);
    try {
      return await roundTrip(stream, bounded, sizeBytes);
    } catch (error) {
      if (signal?.aborted) throw signal.reason;
      throw this.#lost("no answer to a ping", error);
    }
  }

  sendSteadily(): void {
    if (this.#isSteady) return;
    this.#isSteady = true;
    sendSteadily(this.#socket);
    watchQueue(this.#socket);
  }

  outlastSilence(): void {
    this.#outlastsSilence = true;
  }

  get isClosing(): boolean {
    return this.#closing !== undefined;
  }

  get outlastsSilence(): boolean {
    return this.#outlastsSilence;
  }

  pace(): Pace | undefined {
    const pace = this.#meter.read(tcpInfo(this.#socket));
    // Cap the result at the relay's rate limit, which the kernel's measurement does not show.
    const { bytesPerSecondMax } = wayOf(this.#socket);
    if (bytesPerSecondMax === undefined || bytesPerSecondMax > (pace?.bytesPerSecond ?? Infinity))
      return pace;
    return { bytesPerSecond: bytesPerSecondMax };
  }

  linkLimit(): number | undefined {
    return this.#pipeline?.linkLimit.bytesPerSecond;
  }

  isIdle(): boolean {
    return tcpInfo(this.#socket)?.unsentBytes === 0;
  }

  bytesSent(): number {
    return this.#socket.bytesWritten + (this.#pipeline?.tls.bytesSent ?? 0);
  }

  bytesReceived(): number {
    return this.#socket.bytesRead + (this.#pipeline?.tls.bytesReceived ?? 0);
  }

  bytesArrived(): number {
    return tcpInfo(this.#socket)?.bytesAcked ?? 0;
  }

  onClose(listener: (error: Error | undefined) => void): () => void {
    const controller = new AbortController();
    const { signal } = controller;
    this.#streams.addEventListener("close", (event) => listener(event.error), { once: true, signal });
    // The peer may have ended the connection before this method was called. The event does not come again then.
    if (ENDED.includes(this.#streams.status)) {
      queueMicrotask(() => {
        if (signal.aborted) return;
        controller.abort();
        listener(undefined);
      });
    }
    return () => controller.abort();
  }

  close(): Promise<void> {
    this.#closing ??= this.#end();
    return this.#closing;
  }

  /** Resets the connection at once; unsent data is lost. */
  abort(error: Error): void {
    this.#closing ??= Promise.resolve();
    this.#streams.abort(error);
  }

  async #end(): Promise<void> {
    // Abort if the peer acknowledges nothing: its address may have changed, and an orderly close would take minutes.
    if ((tcpInfo(this.#socket)?.timeouts ?? 0) >= TIMEOUTS_MAX) {
      this.#options.onStalled?.();
      this.#streams.abort(new Error("the peer does not answer"));
      return;
    }
    const timeout = AbortSignal.timeout(this.#options.closeTimeoutMs);
    try {
      // If the users of a channel have not closed it, abort it. Otherwise it would end normally together with the
      // connection, and the peer would take an interrupted transfer for a complete one.
      const leaving = [...this.#channels].map((channel) => leave(channel, timeout));
      await Promise.all(leaving);
      await this.#streams.close({ signal: timeout });
    } catch (error) {
      this.#streams.abort(toError(error));
    }
  }

  async #newStream(
    protocol: string,
    signal: AbortSignal | undefined,
    early: EarlyOptions = {},
  ): Promise<Stream> {
    if (this.#closing !== undefined) {
      throw new NetworkError({ code: "NETWORK_CLOSED", peer: this.peer, what: "connection" });
    }
    try {
      const options = { maxOutboundStreams: CHANNELS_MAX, ...early };
      return await this.#streams.newStream(protocol, signal === undefined ? options : { ...options, signal });
    } catch (error) {
      if (signal?.aborted) throw signal.reason;
      if (error instanceof Error && error.name === "UnsupportedProtocolError") {
        const detail = { code: "NETWORK_NO_PROTOCOL", peer: this.peer, protocol } as const;
        throw new NetworkError(detail, { cause: error });
      }
      throw this.#lost(`could not open ${protocol}`, error);
    }
  }

  #lost(reason: string, cause: unknown): NetworkError {
    return new NetworkError({ code: "NETWORK_LOST", peer: this.peer, reason }, { cause });
  }
}

/** Removes the prefix `::ffff:` that an IPv4 address has on a dual-stack socket. */
function plainIp(address: string | undefined): string | undefined {
  return address?.replace(/^::ffff:(?=\d+\.)/, "");
}

async function leave(channel: StreamChannel, timeout: AbortSignal): Promise<void> {
  const { closing } = channel;
  if (closing === undefined) {
    channel.abort(new NetworkError({ code: "NETWORK_CLOSED", peer: channel.peer, what: "connection" }));
    return;
  }
  await new Promise<void>((resolve, reject) => {
    timeout.addEventListener("abort", () => reject(timeout.reason), { once: true });
    closing.then(resolve);
  });
}
