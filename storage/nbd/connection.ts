/**
 * One client's connection to the NBD server: its socket, its negotiation, then its requests.
 *
 * During the negotiation, the connection buffers only the bytes that its next state needs. The negotiation has a
 * deadline, and it pauses while the client does not read its replies.
 */
import type { Socket } from "node:net";
import { BufferLease, type BufferPool } from "./buffer-pool.ts";
import { bytesWanted, type ExportLookup, greeting, type HandshakeState, step } from "./handshake.ts";
import { type Receiver, receiveFrom } from "./receiving-socket.ts";
import { RequestLoop } from "./request-loop.ts";

export type ConnectionLimits = {
  /** One connection may hold at most this many bytes in buffers. It may exceed this by one request. */
  inFlightBytesMax: number;
  handshakeTimeoutMs: number;
  /** Size of a connection's fixed receive buffer. 0: use the socket's "data" events instead. */
  receiveBufferSizeBytes: number;
};

export type ConnectionDeps = {
  accepted: Socket;
  exports: ExportLookup;
  pool: BufferPool;
  onClosed: (connection: NbdConnection) => void;
};

/**
 * During the negotiation, a client may leave at most this many bytes of replies unread. This is room to list a few
 * hundred exports.
 */
const HANDSHAKE_UNSENT_BYTES_MAX = 64 << 10;

/**
 * The lowest allowed buffer limit per connection: twice the room for a reply batch and a piece of a write. With less, a
 * connection could deadlock on memory that it holds itself.
 */
const IN_FLIGHT_BYTES_LEAST = 4 << 20;

export class NbdConnection implements Receiver {
  readonly #socket: Socket;
  readonly #exports: ExportLookup;
  readonly #pool: BufferPool;
  readonly #limits: ConnectionLimits;
  readonly #onClosed: (connection: NbdConnection) => void;
  readonly #deadline: NodeJS.Timeout;
  #handshake: HandshakeState = { phase: "client-flags" };
  /** Partial input for the next negotiation step. Large only if a large option arrives in pieces. */
  #collected: Buffer = Buffer.alloc(0);
  #rest: Buffer | undefined;
  #requests: RequestLoop | undefined;

  constructor({ accepted, exports, pool, onClosed }: ConnectionDeps, limits: ConnectionLimits) {
    this.#exports = exports;
    this.#pool = pool;
    this.#limits = limits;
    this.#onClosed = onClosed;
    const socket = receiveFrom(accepted, this, { staticBufferSizeBytes: limits.receiveBufferSizeBytes });
    this.#socket = socket;
    // Ignore errors of a client that disconnects; "close" follows.
    socket.on("error", () => {});
    socket.on("end", () => this.#inputEnded());
    socket.on("close", () => this.#closed());
    socket.on("drain", () => this.#handshakeDrained());
    this.#deadline = setTimeout(() => socket.destroy(), limits.handshakeTimeoutMs);
    socket.write(greeting());
  }

  /** Whether the client is still negotiating. Such connections are closed first when there are too many. */
  get isNegotiating(): boolean {
    return this.#requests === undefined;
  }

  get receivesPayload(): boolean {
    return this.#requests !== undefined;
  }

  destroy(): void {
    this.#socket.destroy();
  }

  /** Answers the requests in flight, then closes. A client that does not read its replies is cut off. */
  close(): void {
    if (this.#requests === undefined) this.#socket.destroy();
    else this.#requests.exportGone();
  }

  received(bytes: Buffer, length: number): void {
    if (this.#requests !== undefined) this.#requests.received(bytes, length);
    else if (this.#handshake.phase !== "closed") this.#negotiate(bytes.subarray(0, length));
  }

  #negotiate(bytes: Buffer): void {
    let rest = bytes;
    while (this.#handshake.phase !== "transmission" && this.#handshake.phase !== "closed") {
      if (this.#socket.writableLength > HANDSHAKE_UNSENT_BYTES_MAX) {
        // Keep the unread bytes, because the receive buffer is reused once reading continues. They are at most 4 KiB,
        // or 64 KiB with plain "data" events.
        this.#rest = rest;
        this.#socket.pause();
        return;
      }
      const wanted = bytesWanted(this.#handshake);
      const taken = rest.subarray(0, wanted - this.#collected.length);
      rest = rest.subarray(taken.length);
      if (this.#collected.length + taken.length < wanted) {
        this.#collected = Buffer.concat([this.#collected, taken], this.#collected.length + taken.length);
        return;
      }
      const whole = this.#collected.length === 0 ? taken : Buffer.concat([this.#collected, taken]);
      this.#collected = Buffer.alloc(0);
      this.#step(whole);
    }
    if (this.#handshake.phase === "closed") this.#socket.destroySoon();
    else if (this.#handshake.phase === "transmission") this.#beginTransmission(this.#handshake, rest);
  }

  #step(bytes: Buffer): void {
    const [next, replies] = step(this.#handshake, bytes, this.#exports);
    this.#handshake = next;
    if (replies.length > 0) this.#socket.write(replies.length === 1 ? replies[0]! : Buffer.concat(replies));
  }

  #beginTransmission(session: Extract<HandshakeState, { phase: "transmission" }>, rest: Buffer): void {
    clearTimeout(this.#deadline);
    const lease = new BufferLease(this.#pool);
    const heldBytesMax = Math.max(this.#limits.inFlightBytesMax, IN_FLIGHT_BYTES_LEAST);
    this.#requests = new RequestLoop({ socket: this.#socket, session, lease }, { heldBytesMax });
    if (session.entry.phase === "removed") this.#requests.exportGone();
    else if (rest.length > 0) this.#requests.received(rest, rest.length);
  }

  #handshakeDrained(): void {
    const rest = this.#rest;
    if (rest === undefined) return;
    this.#rest = undefined;
    this.#negotiate(rest);
    if (this.#rest === undefined && this.#requests === undefined) this.#socket.resume();
  }

  #inputEnded(): void {
    if (this.#requests === undefined) this.#socket.destroySoon();
    else this.#requests.inputEnded();
  }

  #closed(): void {
    clearTimeout(this.#deadline);
    const requests = this.#requests;
    requests?.socketClosed();
    // Writes in flight can still reach the store, so report the end only after them.
    if (requests === undefined || requests.inFlight === 0) this.#onClosed(this);
    else requests.whenQuiet(() => this.#onClosed(this));
  }
}
