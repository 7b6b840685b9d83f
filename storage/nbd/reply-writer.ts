/**
 * Collects replies in one buffer and sends them with one write. For a client with 16 requests of 4 KiB in flight,
 * that adds a fifth to the throughput. The store reads directly into this buffer, after the room reserved for the
 * header.
 */
import type { Socket } from "node:net";
import type { BufferLease, PooledBuffer } from "./buffer-pool.ts";

/** Size of a batch of replies. Larger batches gain nothing and exceed the processor's cache. */
const BATCH_SIZE_BYTES = 256 << 10;
/**
 * A reply in its own buffer is copied into the batch up to this size. For a larger one, a separate write is cheaper.
 */
const COPIED_SIZE_BYTES_MAX = 64 << 10;

export class ReplyWriter {
  readonly #socket: Socket;
  readonly #lease: BufferLease;
  readonly #onDrained: () => void;
  #batch: PooledBuffer | undefined;
  /** The replies in the batch that are not sent yet: the bytes from `#start` to `#end`. */
  #start = 0;
  #end = 0;
  /** Buffers given to the socket and not written yet, oldest first, with the length of each. */
  #sent: { buffer: PooledBuffer; length: number }[] = [];
  #unsentBytes = 0;
  readonly #written = (): void => this.#oldestWritten();

  constructor(socket: Socket, { lease, onDrained }: { lease: BufferLease; onDrained: () => void }) {
    this.#socket = socket;
    this.#lease = lease;
    this.#onDrained = onDrained;
  }

  /** Bytes of replies that the socket has accepted but not sent yet. */
  get unsentBytes(): number {
    return this.#unsentBytes;
  }

  /** The buffer of the current batch. Call `reserve` first. */
  get bytes(): Buffer {
    return this.#batch!.bytes;
  }

  /** Reserves room for a reply and returns its position in `bytes`. Nothing is sent before `commit`. */
  reserve(sizeBytes: number): number {
    if (this.#batch !== undefined && this.#end + sizeBytes <= this.#batch.bytes.length) return this.#end;
    this.flush();
    this.#batch = this.#lease.take(Math.max(BATCH_SIZE_BYTES, sizeBytes));
    this.#start = this.#end = 0;
    return 0;
  }

  commit(sizeBytes: number): void {
    this.#end += sizeBytes;
  }

  /**
   * Sends the batch's complete replies, and hands its buffer to the caller, who must release it. Used when the store is
   * still reading into the space that was just reserved.
   */
  detach(): PooledBuffer {
    const batch = this.#batch!;
    batch.retain();
    this.flush();
    if (this.#batch !== undefined) {
      // `flush` had nothing to send, so this writer still has the batch. Give it up here.
      this.#batch.release();
      this.#batch = undefined;
    }
    return batch;
  }

  /** Sends a reply that has its own buffer, and releases the buffer afterwards. */
  sendOwn(buffer: PooledBuffer, at: number, sizeBytes: number): void {
    if (sizeBytes <= COPIED_SIZE_BYTES_MAX) {
      const target = this.reserve(sizeBytes);
      buffer.bytes.copy(this.bytes, target, at, at + sizeBytes);
      this.commit(sizeBytes);
      buffer.release();
      return;
    }
    this.flush();
    this.#write(buffer, at, at + sizeBytes);
  }

  sendCopy(bytes: Buffer): void {
    const at = this.reserve(bytes.length);
    bytes.copy(this.bytes, at);
    this.commit(bytes.length);
  }

  flush(): void {
    const batch = this.#batch;
    if (batch === undefined || this.#end === this.#start) return;
    this.#batch = undefined;
    this.#write(batch, this.#start, this.#end);
    this.#start = this.#end = 0;
  }

  /** Releases an unused batch, so that an idle connection holds no memory. */
  trim(): void {
    if (this.#batch === undefined || this.#end !== this.#start) return;
    this.#batch.release();
    this.#batch = undefined;
  }

  #write(buffer: PooledBuffer, from: number, to: number): void {
    if (this.#socket.destroyed || this.#socket.writableEnded) {
      buffer.release();
      return;
    }
    const length = to - from;
    this.#sent.push({ buffer, length });
    this.#unsentBytes += length;
    this.#socket.write(buffer.bytes.subarray(from, to), this.#written);
  }

  #oldestWritten(): void {
    // Write callbacks come in order, even on failure. So this one belongs to the oldest buffer.
    const { buffer, length } = this.#sent.shift()!;
    this.#unsentBytes -= length;
    buffer.release();
    this.#onDrained();
  }
}
