/**
 * Carries all frames of a data connection, from one host's buffers to the other's (PROTOCOL.md §2.11). Long frames are
 * encrypted and decrypted on threads, and are not copied otherwise. libp2p's muxer only opens and ends the channels.
 *
 *     u8 kind · u32 stream · u32 length · body
 */

import type { Socket } from "node:net";
import { setImmediate } from "node:timers/promises";
import { toError } from "../../../protocol/errors.ts";
import { BULK_BYTES_MIN, hold, takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { sizeOf } from "../framing.ts";
import { isFar } from "../pace.ts";
import { tcpInfo } from "../socket-options.ts";
import { costOf, Flow, WINDOW_BYTES } from "./flow.ts";
import { LinkLimit } from "./link-limit.ts";
import type { PoolTls } from "./pool-tls.ts";

/** `muxer`: bytes of libp2p's muxer. `frame`: a frame of the stream's channel. `credit` has no body. */
export const KIND = { muxer: 1, frame: 2, credit: 3 } as const;
const HEADER_BYTES = 9;
const BODY_BYTES_MAX = 4 << 20;
/** Frames may arrive before libp2p has passed their stream on. This much of them is kept. */
const EARLY = { bytes: 2 * WINDOW_BYTES, streams: 4096 } as const;
/** A peer that makes the muxer answer, and reads nothing, is cut when this much waits. */
const MUXER_BYTES_MAX = 4 << 20;
/** Short frames are read without a thread, so the event loop gets a turn after this many. */
const READS_IN_A_ROW = 64;

type Header = { kind: number; stream: number; length: number };

export type PipelineListener = {
  muxerData(bytes: Uint8Array): void;
  /** Called once. `fault` is set if the peer has broken the protocol. */
  ended(fault: Error | undefined): void;
};

const pipelines = new WeakMap<Socket, Pipeline>();

/** Returns the pipeline on a connection's socket; undefined if the two hosts have not agreed on one. */
export function pipelineOf(socket: Socket): Pipeline | undefined {
  return pipelines.get(socket);
}

export class Pipeline {
  readonly tls: PoolTls;
  readonly linkLimit: LinkLimit;
  readonly #socket: Socket;
  readonly #flows = new Map<number, Flow>();
  /** The bytes that have arrived for each stream that has no channel yet. */
  readonly #early = new Map<number, number>();
  #earlyBytes = 0;
  readonly #endedStreams = new Set<number>();
  readonly #writes = new SerialQueue();
  #waitingWrites = 0;
  #muxerBytes = 0;

  constructor(socket: Socket, tls: PoolTls) {
    this.#socket = socket;
    this.tls = tls;
    this.linkLimit = new LinkLimit(socket);
    pipelines.set(socket, this);
  }

  /** Reads until the connection ends. */
  async run(listener: PipelineListener): Promise<void> {
    const fault = await this.#readAll(listener).then(() => undefined, toError);
    this.tls.close();
    listener.ended(fault);
  }

  /** Returns the frames of a muxer's stream. Call this once for each channel, and `Flow.end` when its stream ends. */
  claim(stream: number): Flow {
    this.#earlyBytes -= this.#early.get(stream) ?? 0;
    this.#early.delete(stream);
    return this.#flowOf(stream);
  }

  sendMuxerData(parts: readonly Uint8Array[]): void {
    const length = sizeOf(parts);
    this.#muxerBytes += costOf(length);
    if (this.#muxerBytes > MUXER_BYTES_MAX) this.tls.close();
    void this.#post({ kind: KIND.muxer, stream: 0, length }, parts).then(() => {
      this.#muxerBytes -= costOf(length);
    });
  }

  /** Sends what is queued, and then ends this side. */
  async finish(): Promise<void> {
    await this.#writes.idle();
    this.tls.shutDown("writing");
  }

  #flowOf(stream: number): Flow {
    const known = this.#flows.get(stream);
    if (known !== undefined) return known;
    const flow = new Flow({
      write: (parts, length, isWanted) => this.#write({ kind: KIND.frame, stream, length }, parts, isWanted),
      giveCredit: (length) => void this.#post({ kind: KIND.credit, stream, length }, []),
      isFar: () => isFar(tcpInfo(this.#socket)),
      onEnd: () => {
        this.#flows.delete(stream);
        this.#endedStreams.add(stream);
      },
    });
    this.#flows.set(stream, flow);
    return flow;
  }

  /** Like `#write`, and ignores a failure: the reader reports the connection's end. */
  #post(header: Header, parts: readonly Uint8Array[]): Promise<void> {
    return this.#write(header, parts, () => true).catch(() => undefined);
  }

  #write(header: Header, parts: readonly Uint8Array[], isWanted: () => boolean): Promise<void> {
    const release = hold(parts);
    this.#waitingWrites += 1;
    return this.#writes.run(async () => {
      this.#waitingWrites -= 1;
      try {
        if (isWanted())
          for (const bytes of gathered([encodeHeader(header), ...parts])) await this.tls.write(bytes);
        if (this.#waitingWrites === 0) await this.tls.flush();
        if (header.kind === KIND.frame) this.linkLimit.look(this.tls.waitedMs);
      } catch (error) {
        // The reader still gets what has arrived, and then finds the end.
        this.tls.shutDown("both");
        throw error;
      } finally {
        release();
      }
    });
  }

  /** Returns when the connection ends. Throws if the peer breaks the protocol. */
  async #readAll(listener: PipelineListener): Promise<void> {
    const header = Buffer.alloc(HEADER_BYTES);
    for (let count = 1; ; count++) {
      if (count % READS_IN_A_ROW === 0) await setImmediate();
      try {
        await this.tls.read(header);
      } catch {
        return;
      }
      const [kind, stream, length] = [header[0], header.readUInt32BE(1), header.readUInt32BE(5)];
      if (kind === KIND.credit) {
        this.#flows.get(stream)?.credited(length);
        continue;
      }
      const body = roomFor(kind, length);
      try {
        if (length > 0) await this.tls.read(body);
      } catch {
        return;
      }
      if (kind === KIND.muxer) listener.muxerData(body);
      else if (!this.#endedStreams.has(stream)) this.#deliver(stream, body);
    }
  }

  #deliver(stream: number, frame: Uint8Array): void {
    const early = this.#early;
    if (early.has(stream) || !this.#flows.has(stream)) {
      early.set(stream, (early.get(stream) ?? 0) + costOf(frame.length));
      this.#earlyBytes += costOf(frame.length);
      if (early.size > EARLY.streams || this.#earlyBytes > EARLY.bytes)
        throw new Error("the other host has sent too much on channels that are not open");
    }
    this.#flowOf(stream).arrived(frame);
  }
}

/** Returns memory for the body that a header announces. Throws if the header is not valid. */
function roomFor(kind: number | undefined, length: number): Uint8Array {
  if (kind !== KIND.muxer && kind !== KIND.frame)
    throw new Error("the other host sent a header of an unknown kind");
  if (length > BODY_BYTES_MAX) throw new Error(`the other host announced a frame of ${length} bytes`);
  const { buffer, byteOffset } = takeBuffer(length);
  // A plain Uint8Array, whose `slice` copies.
  return new Uint8Array(buffer, byteOffset, length);
}

export function encodeHeader({ kind, stream, length }: Header): Buffer {
  const header = Buffer.allocUnsafe(HEADER_BYTES);
  header[0] = kind;
  header.writeUInt32BE(stream, 1);
  header.writeUInt32BE(length, 5);
  return header;
}

/** Joins neighbouring short parts, so that they share a record of TLS. */
function* gathered(parts: readonly Uint8Array[]): Generator<Uint8Array> {
  const short: Uint8Array[] = [];
  for (const part of parts) {
    if (part.length < BULK_BYTES_MIN) {
      if (part.length > 0) short.push(part);
      continue;
    }
    if (short.length > 0) yield Buffer.concat(short.splice(0));
    yield part;
  }
  if (short.length > 0) yield Buffer.concat(short);
}
