/**
 * The thread of a lane. It sums, encrypts and sends frames on one socket, or does the reverse. It never opens a file,
 * and knows nothing of what the frames mean. Import little here: each lane compiles it again.
 */

import { Socket } from "node:net";
import { connect, createServer, type TLSSocket } from "node:tls";
import { parentPort, workerData } from "node:worker_threads";
import { addSpare, bufferFor, DATA_AT, DATA_BYTES_MAX } from "../../../../storage/blocks/lane-buffers.ts";
import { crc32, encodeSums, sumsOf } from "../../../../storage/sums/block-sum.ts";
import { readInto } from "../../../transport/tls-reading.ts";
import {
  bytesOf,
  type FromThread,
  HEAD_BYTES_MAX,
  HEADER_BYTES,
  KIND,
  type LaneFrame,
  readHeader,
  SUM_AT,
  type ThreadStart,
  type ToThread,
  writeHeader,
} from "./wire.ts";

const TLS = { minVersion: "TLSv1.3", ciphers: "TLS_AES_128_GCM_SHA256" } as const;
/** Without these, Node accepts a certificate in place of the key. */
const NO_CERTIFICATES = { ca: [], rejectUnauthorized: true, checkServerIdentity: () => undefined };
const BEAT_MS = 200;
/** The receiver stops reading while the main thread has not taken this many frames. */
const UNTAKEN_MAX = 4;
const SHORT_BYTES = 256 << 10;
/** Node encrypts a whole write before it sends any of it. This much stays in the processor's cache meanwhile. */
const WRITE_BYTES = 528 << 10;

const port = parentPort!;
const { role, fd, key, stallTimeoutMs } = workerData as ThreadStart;
let isOver = false;

function tell(message: FromThread): void {
  if (!isOver) port.postMessage(message, "buffer" in message ? [message.buffer] : []);
}

/** Ends this thread, which closes its socket. */
function leave(lastWord: FromThread): void {
  tell(lastWord);
  isOver = true;
  setImmediate(() => process.exit());
}

function fail(reason: string): void {
  leave({ type: "failed", reason });
}

/** Returns the checksum of each data block, as replicas store it, and a frame checksum that covers those too. */
function summed(header: Buffer, frame: LaneFrame): { sums: Uint32Array; sum: number } {
  const bytes = bytesOf(frame);
  const sums = sumsOf(bytes.subarray(frame.headBytes));
  const parts = [header.subarray(0, SUM_AT), bytes.subarray(0, frame.headBytes), encodeSums(sums)];
  return { sums, sum: crc32(Buffer.concat(parts)) };
}

class Sender {
  readonly #tls: TLSSocket;
  readonly #queue: Extract<ToThread, { type: "frame" | "end" }>[] = [];
  #isWriting = false;
  #isSilent = false;
  #hasEnded = false;

  constructor(tls: TLSSocket) {
    this.#tls = tls;
    port.on("message", (message: ToThread) => {
      if (message.type === "silence") this.#isSilent = message.isSilent;
      if (message.type === "frame" || message.type === "end") this.#queue.push(message);
      this.#sendNext();
    });
    // The receiver closes the connection when it has read the end.
    tls.prependOnceListener("end", () => this.#hasEnded && leave({ type: "ended" }));
    setInterval(() => this.#isFree && this.#write(bareHeader(KIND.beat)), BEAT_MS);
    tell({ type: "ready" });
  }

  get #isFree(): boolean {
    return !this.#isWriting && !this.#isSilent && !this.#hasEnded;
  }

  #sendNext(): void {
    const next = this.#isFree ? this.#queue.shift() : undefined;
    if (next?.type === "frame") this.#send(next);
    if (next?.type !== "end") return;
    this.#hasEnded = true;
    this.#write(bareHeader(KIND.end));
  }

  #send(frame: LaneFrame): void {
    const { buffer, headBytes, dataBytes } = frame;
    const bytes = HEADER_BYTES + headBytes + dataBytes;
    const whole = Buffer.from(buffer, DATA_AT + dataBytes - bytes, bytes);
    writeHeader(whole, frame);
    whole.writeUInt32BE(summed(whole, frame).sum, SUM_AT);
    this.#write(whole, () => tell({ type: "sent", buffer, bytes }));
  }

  /** Writes one thing at a time, because Node would copy waiting writes together. */
  #write(bytes: Buffer, written?: () => void): void {
    this.#isWriting = true;
    this.#tls.write(bytes.subarray(0, WRITE_BYTES), (error) => {
      if (error) return;
      if (bytes.length > WRITE_BYTES) return this.#write(bytes.subarray(WRITE_BYTES), written);
      this.#isWriting = false;
      written?.();
      this.#sendNext();
    });
  }
}

function bareHeader(kind: number): Buffer {
  return Buffer.alloc(HEADER_BYTES).fill(kind, 0, 1);
}

class Receiver {
  readonly #tls: TLSSocket;
  readonly #header = Buffer.alloc(HEADER_BYTES);
  /** Undefined while a header arrives. */
  #frame: LaneFrame | undefined;
  /** The part of the header or frame that has not arrived yet. */
  #room: Uint8Array = this.#header;
  #untaken = 0;
  #silentMs = 0;

  constructor(tls: TLSSocket) {
    this.#tls = tls;
    if (!readInto(tls, { room: () => this.#room, received: (length) => this.#received(length) }))
      throw new Error("this version of Node cannot read TLS into a given buffer");
    port.on("message", (message: ToThread) => message.type === "taken" && this.#taken(message.spare));
    setInterval(() => this.#checkSilence(), BEAT_MS);
    tls.resume();
    tls.write(Uint8Array.of(1));
    tell({ type: "ready" });
  }

  #received(length: number): void {
    if (isOver) return;
    this.#silentMs = 0;
    this.#room = this.#room.subarray(length);
    if (this.#room.length > 0) return;
    const frame = this.#frame;
    this.#frame = undefined;
    this.#room = this.#header;
    if (frame !== undefined) this.#passOn(frame);
    else if (this.#header[0] === KIND.frame) this.#expect(readHeader(this.#header));
    else if (this.#header[0] === KIND.end) leave({ type: "ended" });
    else if (this.#header[0] !== KIND.beat) fail("the other host sent a header of an unknown kind");
  }

  #expect(announced: Omit<LaneFrame, "buffer">): void {
    const { headBytes, dataBytes } = announced;
    if (headBytes > HEAD_BYTES_MAX || dataBytes === 0 || dataBytes > DATA_BYTES_MAX) {
      fail(`a frame of ${headBytes} and ${dataBytes} bytes has an invalid size`);
      return;
    }
    // Give a short frame a short buffer: consumers limit their memory by frame length, not by buffer size.
    const buffer = dataBytes < SHORT_BYTES ? new ArrayBuffer(DATA_AT + dataBytes) : bufferFor(dataBytes);
    this.#frame = { ...announced, buffer };
    this.#room = bytesOf(this.#frame);
  }

  #passOn(frame: LaneFrame): void {
    const { sums, sum } = summed(this.#header, frame);
    if (sum === this.#header.readUInt32BE(SUM_AT)) tell({ type: "frame", ...frame, sums });
    else fail("a frame has a wrong checksum");
    if (++this.#untaken >= UNTAKEN_MAX) this.#tls.pause();
  }

  #taken(spare: ArrayBuffer | undefined): void {
    if (spare !== undefined) addSpare(spare);
    if (--this.#untaken < UNTAKEN_MAX) this.#tls.resume();
  }

  /** Detects a stalled sender. Counts only time spent reading, so a slow local disk is not taken for a stall. */
  #checkSilence(): void {
    if (this.#untaken < UNTAKEN_MAX) this.#silentMs += BEAT_MS;
    if (this.#silentMs > stallTimeoutMs + BEAT_MS) fail(`no data for ${stallTimeoutMs} ms`);
  }
}

function watch(tls: TLSSocket): void {
  tls.on("error", (error: Error) => fail(error.message));
  tls.on("end", () => fail("the connection was closed"));
  tls.on("close", () => fail("the connection was closed"));
}

/** In TLS 1.3, a session counts as reused if the handshake has used the pre-shared key. */
function ifKeyed(tls: TLSSocket, begin: () => void): void {
  if (tls.isSessionReused()) begin();
  else fail("the peer has not used the pre-shared TLS key");
}

function beginSending(socket: Socket): void {
  const pskCallback = () => ({ identity: "lane", psk: key });
  const tls = connect({ ...TLS, ...NO_CERTIFICATES, socket, pskCallback });
  watch(tls);
  // The receiver sends one byte when it is ready.
  tls.once("secureConnect", () => ifKeyed(tls, () => tls.once("data", () => new Sender(tls))));
}

function beginReceiving(socket: Socket): void {
  const server = createServer({ ...TLS, pskCallback: () => key }, (tls) => {
    watch(tls);
    // Defer the receiver: it changes how the socket is read, which is unsafe during a read.
    ifKeyed(tls, () => setImmediate(() => new Receiver(tls)));
  });
  server.on("tlsClientError", (error) => fail(error.message));
  server.emit("connection", socket);
}

tell({ type: "started" });
port.on("message", (message: ToThread) => message.type === "stop" && fail("the connection was stopped"));
(role === "sender" ? beginSending : beginReceiving)(new Socket({ fd }));
