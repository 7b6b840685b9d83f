/**
 * TLS on a socket whose long reads and writes run on Node's pool of threads. One native call moves a whole buffer, so no
 * JavaScript runs for a record. The socket never blocks: a thread does what it can, and the event loop waits for the peer.
 * So a peer that hangs holds no thread, and reads and writes can take turns on the one TLS session.
 */

import { close } from "node:fs";
import type { Socket } from "node:net";
import type { Completion } from "../../../storage/blocks/block-store.ts";
import { BULK_BYTES_MIN } from "../../../storage/blocks/bulk-buffers.ts";
import { descriptorCalls, descriptorOf } from "../../system/descriptors.ts";
import { type NativeCall, onPool } from "../../system/libc.ts";
import { type Readiness, ReadinessWatch } from "../../system/readiness.ts";
import { setWakingBytes, unreadBytes } from "../socket-options.ts";
import { openssl } from "./openssl.ts";

const BIO = { pending: 10, flush: 11, setTls: 109, bufferSize: 117, shouldRetry: 8 } as const;
const WANT: Record<number, Readiness> = { 2: "writable", 3: "readable" };
const SHUT = { writing: 1, both: 2 } as const;
/** One system call carries this many bytes of records. */
const BATCH_BYTES = 128 << 10;
/** OpenSSL may hold this much of a record that is not complete. */
const RECORD_BYTES = 17 << 10;
/** Within a long read, the kernel reports the socket as readable only when it has this much. */
const WAKING_BYTES_MAX = 512 << 10;
/** A sixth of what one key of AES-GCM may encrypt. */
const KEY_BYTES_MAX = 2 ** 36;
/** All connections together use at most this many threads, so that the disks keep theirs. Further calls use none. */
const THREADS_MAX = 16;

let threads = 0;

export class PoolTls {
  /** For how long writes have waited for the socket, in all. */
  waitedMs = 0;
  keyBytesMax = KEY_BYTES_MAX;
  readonly #calls = openssl()!;
  readonly #socket: Socket;
  readonly #key: Uint8Array;
  readonly #fd: number;
  readonly #watch: ReadinessWatch;
  readonly #ssl: unknown;
  /** The ends of the socket. Each says whether its last call would have blocked. */
  readonly #ends: Record<Readiness, unknown>;
  /** Buffers in front of `#ends`, or memory before `useSocket`. */
  #bios: { reading: unknown; writing: unknown };
  readonly #decrypting: unknown;
  /** A buffer above `#decrypting`. Its `read` repeats `SSL_read` in C until the room is full. */
  readonly #plain: unknown;
  /** The call that a thread makes now. No other call may use the session meanwhile. */
  #onThread: Promise<unknown> | undefined;
  #counts = { sent: 0, received: 0 };
  #keyBytes = 0;
  #wakingBytes = 1;
  #usesSocket = false;
  #isClosed = false;

  /** Uses a descriptor of its own, because a thread may still need it when `socket` is destroyed. Call `close`. */
  constructor(socket: Socket, { role, key }: { role: "client" | "server"; key: Uint8Array }) {
    const { bio, bioTypes, socketBio, ...calls } = this.#calls;
    this.#socket = socket;
    this.#key = key;
    this.#fd = descriptorCalls()!.duplicate(descriptorOf(socket));
    this.#watch = new ReadinessWatch(this.#fd);
    this.#ssl = calls.create(role);
    this.#ends = { readable: socketBio(this.#fd, 0), writable: socketBio(this.#fd, 0) };
    this.#bios = { reading: bio(bioTypes.memory), writing: bio(bioTypes.memory) };
    calls.setBios(this.#ssl, this.#bios.reading, this.#bios.writing);
    this.#decrypting = bio(bioTypes.tls);
    this.#plain = calls.push(bio(bioTypes.buffer), this.#decrypting);
  }

  get bytesSent(): number {
    if (!this.#isClosed) this.#counts.sent = Number(this.#calls.bytesWritten(this.#ends.writable));
    return this.#counts.sent;
  }

  /** Includes what waits in the kernel, so that it grows within a long frame too. */
  get bytesReceived(): number {
    if (this.#isClosed) return this.#counts.received;
    const bytes = Number(this.#calls.bytesRead(this.#ends.readable)) + unreadBytes(this.#socket);
    return (this.#counts.received = Math.max(this.#counts.received, bytes));
  }

  /** Makes a step of the handshake without the socket. Takes the peer's message, and returns the one for the peer. */
  exchange(received?: Uint8Array): Buffer {
    const { handshake, readBio, writeBio, control, clearErrors } = this.#calls;
    const { reading, writing } = this.#bios;
    if (received !== undefined) writeBio(reading, received, received.length);
    handshake(this.#ssl, this.#key);
    clearErrors();
    const message = Buffer.alloc(Number(control(writing, BIO.pending, 0, null)));
    readBio(writing, message, message.length);
    return message;
  }

  /** Ends the handshake on the socket, which no other code may read or write from now on. `last` is sent first. */
  async useSocket(last?: Uint8Array): Promise<void> {
    const { bio, bioTypes, control, push, handshake, ...calls } = this.#calls;
    const buffered = (end: unknown): unknown => {
      const buffer = bio(bioTypes.buffer);
      control(buffer, BIO.bufferSize, BATCH_BYTES, null);
      return push(buffer, end);
    };
    this.#refuseClosed();
    this.#usesSocket = true;
    this.#bios = { reading: buffered(this.#ends.readable), writing: buffered(this.#ends.writable) };
    calls.setBios(this.#ssl, this.#bios.reading, this.#bios.writing);
    if (last !== undefined) calls.writeBio(this.#bios.writing, last, last.length);
    await this.flush();
    await this.#repeat(() => handshake(this.#ssl, this.#key));
    this.#refuseClosed();
    if (calls.hasUsedKey(this.#ssl) !== 1) throw new Error("the peer has not used the pre-shared TLS key");
    control(this.#decrypting, BIO.setTls, 0, this.#ssl);
  }

  /** Fills `room`. Fails if the connection ends before. One read may be under way. */
  read(room: Uint8Array): Completion {
    let filled = 0;
    return this.#repeat(
      () => this.#move(this.#calls.readBio, this.#plain, filled === 0 ? room : room.subarray(filled)),
      (length) => {
        filled += Math.max(0, length);
        if (filled < room.length) this.#wakeAt(room.length - filled - RECORD_BYTES);
        return filled === room.length;
      },
    );
  }

  /** Encrypts and sends the bytes. The last of them may stay here until `flush`. One write may be under way. */
  write(bytes: Uint8Array): Completion {
    if (this.#keyBytes >= this.keyBytesMax) {
      this.#keyBytes = 0;
      const updated = this.#repeat(() => this.#calls.updateKey(this.#ssl, 0));
      if (updated !== undefined) return updated.then(() => this.write(bytes));
    }
    this.#keyBytes += bytes.length;
    // OpenSSL remembers how far it has got, and wants the same buffer again.
    return this.#repeat(() => this.#move(this.#calls.write, this.#ssl, bytes));
  }

  flush(): Completion {
    const flush = (): number => Number(this.#calls.control(this.#bios.writing, BIO.flush, 0, null));
    return this.#repeat(flush, isPositive, "writable");
  }

  /** Ends this side, or both. Reads still get what has arrived. */
  shutDown(sides: keyof typeof SHUT): void {
    if (!this.#isClosed) this.#calls.shutdown(this.#fd, SHUT[sides]);
  }

  /** Makes the present and later calls fail. Idempotent. */
  close(): void {
    if (this.#isClosed) return;
    this.#counts = { sent: this.bytesSent, received: this.bytesReceived };
    this.#isClosed = true;
    this.#watch.close();
    void Promise.allSettled([this.#onThread]).then(() => this.#free());
  }

  #move(call: NativeCall, from: unknown, bytes: Uint8Array): number | Promise<number> {
    if (bytes.length < BULK_BYTES_MIN || threads >= THREADS_MAX)
      return call(from, bytes, bytes.length) as number;
    threads += 1;
    return onPool(call, from, bytes, bytes.length).finally(() => (threads -= 1));
  }

  /**
   * Repeats a call until `isDone` accepts its result, and waits for the socket in between. Makes no promise if the first
   * call does it without a thread: most calls are such, and promises would cost more than they do.
   */
  #repeat(call: () => number | Promise<number>, isDone = isPositive, needs?: Readiness): Completion {
    const again = (): Completion => this.#repeat(call, isDone, needs);
    const judge = (result: number): Completion =>
      isDone(result) ? undefined : this.#untilReady(needs).then(again);
    if (this.#onThread !== undefined) return this.#onThread.then(again);
    this.#refuseClosed();
    this.#calls.clearFlags(this.#ends.readable, BIO.shouldRetry);
    this.#calls.clearFlags(this.#ends.writable, BIO.shouldRetry);
    const result = call();
    if (typeof result === "number") return judge(result);
    this.#onThread = result;
    return result.then((count) => {
      this.#onThread = undefined;
      return judge(count);
    });
  }

  /** Call this right after a call that has not done its work. Waits for the socket, or throws if the session has ended. */
  #untilReady(needs: Readiness | undefined): Promise<void> {
    const { flags, want, clearErrors } = this.#calls;
    this.#refuseClosed();
    // `SSL_get_error` would not do: it reads a list of the thread that has made the call.
    const readiness = needs ?? WANT[want(this.#ssl)];
    if (readiness === undefined || flags(this.#ends[readiness], BIO.shouldRetry) === 0) {
      // Node's own TLS would take these errors for its own.
      clearErrors();
      throw new Error("the connection has ended");
    }
    const ready = this.#watch.until(readiness);
    if (readiness === "readable") return ready;
    const beganMs = performance.now();
    return ready.then(() => void (this.waitedMs += performance.now() - beganMs));
  }

  #wakeAt(bytes: number): void {
    const wanted = Math.max(1, Math.min(WAKING_BYTES_MAX, bytes));
    if (wanted !== this.#wakingBytes) setWakingBytes(this.#socket, wanted);
    this.#wakingBytes = wanted;
  }

  #refuseClosed(): void {
    if (this.#isClosed) throw new Error("the connection was closed");
  }

  #free(): void {
    const { freeBios, free, clearErrors } = this.#calls;
    freeBios(this.#plain);
    // The session owns its buffers, and from `useSocket` on also the ends behind them.
    free(this.#ssl);
    if (!this.#usesSocket) for (const end of Object.values(this.#ends)) freeBios(end);
    clearErrors();
    close(this.#fd, () => undefined);
  }
}

function isPositive(result: number): boolean {
  return result > 0;
}
