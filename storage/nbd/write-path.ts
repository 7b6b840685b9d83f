/**
 * Handles WRITE requests, whose data follows them on the wire.
 *
 * A store that completes at once gets the receive buffer itself, piece by piece as data arrives, without copies. Each
 * piece ends at a block boundary, and the rest of a block waits for the next data. Otherwise a store that lacks the
 * block would have to fetch it from the source of the migration, only to change a part of it.
 *
 * A slower store gets a copy, and the connection continues to receive. If a store has got the receive buffer but does
 * not complete at once, the connection is pinned: it receives nothing until the store has completed the write. The
 * store can also ask for a copy, because it has to wait for space on a full disk; then the connection continues.
 */
import type { Completion, Writer } from "../blocks/block-store.ts";
import type { BufferLease, PooledBuffer } from "./buffer-pool.ts";
import { BLOCK_SIZE_BYTES_PREFERRED } from "./constants.ts";
import type { Operations } from "./operations.ts";
import { errnoOfFailure, type Request } from "./transmission.ts";

/** A store that does not complete writes at once gets the data in copies of this size. */
const COPIED_PIECE_SIZE_BYTES = 1 << 20;

/** A write whose data is still arriving, or whose pieces are still in flight. */
type IncomingWrite = {
  readonly high: number;
  readonly low: number;
  readonly flags: number;
  /** Where in the export the next byte belongs. */
  next: number;
  readonly end: number;
  /** The first error. After it, the rest of the data is received and dropped. */
  errno: number;
  pending: number;
  /** Bytes that were copied but not passed to the store yet. */
  piece: { buffer: PooledBuffer; offset: number; length: number; lengthMax: number } | undefined;
};

/**
 * A write that a store has not completed, and whose data is still in the receive buffer. `copy` is set once the store
 * uses a copy instead.
 */
type Pin = { copy: PooledBuffer | undefined };

export class WritePath implements Writer {
  readonly #operations: Operations;
  readonly #lease: BufferLease;
  #incoming: IncomingWrite | undefined;
  /** Whether the last write did not complete at once. The next one is then expected to take time too. */
  #late = false;
  #pin: Pin | undefined;
  /** A copy of the data that the store requested while its `write` was still running. */
  #copy: PooledBuffer | undefined;

  constructor({ operations, lease }: { operations: Operations; lease: BufferLease }) {
    this.#operations = operations;
    this.#lease = lease;
  }

  /** Whether the next bytes are data of a write. If so, call `receive`. */
  get isIncoming(): boolean {
    return this.#incoming !== undefined;
  }

  /** Whether the store is using the receive buffer. */
  get isPinned(): boolean {
    return this.#pin !== undefined;
  }

  get hasLeft(): boolean {
    return this.#operations.hasLeft;
  }

  /**
   * Copies the data of a write out of the receive buffer, because the store needs it for longer. After that, the
   * connection can continue. Part of `Writer`.
   */
  keep(data: Uint8Array): Uint8Array {
    const copy = this.#lease.take(data.length);
    copy.bytes.set(data);
    if (this.#pin === undefined) this.#copy = copy;
    else {
      this.#pin.copy = copy;
      this.#pin = undefined;
      this.#operations.goOn();
    }
    return copy.bytes.subarray(0, data.length);
  }

  /**
   * Begins a write whose data starts at `at` in `bytes`. If `errno` is not 0, the write is refused. Returns how many
   * bytes of data were used.
   */
  begin(request: Request, errno: number, bytes: Buffer, at: number, end: number): number {
    const { high, low, flags, offset, length } = request;
    if (errno === 0 && !this.#late && end - at >= length) {
      this.#writeWhole(request, bytes.subarray(at, at + length));
      return length;
    }
    this.#incoming = {
      high,
      low,
      flags,
      next: offset,
      end: offset + length,
      errno,
      pending: 0,
      piece: undefined,
    };
    if (errno === 0 && length > 0) return 0;
    // This write is refused: its data is received and dropped, and `next` only counts the bytes. Begin with zero and
    // not with the offset, because an offset beyond 2^53 is not exact.
    this.#incoming.next = 0;
    (this.#incoming as { end: number }).end = length;
    return this.receive(bytes, at, end);
  }

  /** Takes data from position `at`, and returns the number of bytes used. */
  receive(bytes: Buffer, at: number, end: number): number {
    const write = this.#incoming!;
    const taken = this.#take(write, bytes, at, Math.min(end - at, write.end - write.next));
    if (write.next === write.end) {
      this.#incoming = undefined;
      if (write.pending === 0) this.#operations.answer(write, write.flags, write.errno);
    }
    return taken;
  }

  /** Drops the remaining data and answers the write with this error. */
  refuseRest(errno: number): void {
    const write = this.#incoming;
    if (write !== undefined && write.errno === 0) this.#failed(write, errno);
  }

  /** Drops the unfinished write, because the connection ends. */
  abandon(): void {
    this.#incoming?.piece?.buffer.release();
    this.#incoming = undefined;
  }

  #writeWhole(request: Request, data: Buffer): void {
    let completion: Completion;
    try {
      completion = this.#operations.entry.export.store.write(request.offset, data, this);
    } catch (error) {
      this.#operations.simple(request, errnoOfFailure(error));
      return;
    }
    if (completion === undefined) {
      this.#operations.answer(request, request.flags, 0);
      return;
    }
    const { high, low, flags } = request;
    this.#trackReceived(completion, (errno) => this.#operations.answer({ high, low }, flags, errno));
  }

  /** Keeps the receive buffer unchanged until the store has completed the write. */
  #trackReceived(completion: Promise<void>, settled: (errno: number) => void): void {
    const pin: Pin = { copy: this.#copy };
    this.#copy = undefined;
    this.#late = true;
    if (pin.copy === undefined) this.#pin = pin;
    this.#operations.track(completion, (errno) => {
      if (this.#pin === pin) this.#pin = undefined;
      pin.copy?.release();
      settled(errno);
    });
  }

  #take(write: IncomingWrite, bytes: Buffer, at: number, available: number): number {
    if (write.errno !== 0) {
      write.next += available;
      return available;
    }
    if (write.piece === undefined && !this.#late) {
      const length = wholeBlocks(write, available);
      if (length > 0) {
        this.#writeDirect(write, bytes.subarray(at, at + length));
        return length;
      }
    }
    const piece = (write.piece ??= this.#newPiece(write));
    const length = Math.min(available, piece.lengthMax - piece.length);
    bytes.copy(piece.buffer.bytes, piece.length, at, at + length);
    piece.length += length;
    write.next += length;
    if (piece.length === piece.lengthMax) this.#writePiece(write);
    return length;
  }

  #newPiece({ next, end }: IncomingWrite): NonNullable<IncomingWrite["piece"]> {
    const sizeMax = this.#late ? COPIED_PIECE_SIZE_BYTES : BLOCK_SIZE_BYTES_PREFERRED;
    const stop = next + sizeMax;
    const lengthMax = Math.min(end, stop - (stop % BLOCK_SIZE_BYTES_PREFERRED)) - next;
    return { buffer: this.#lease.take(lengthMax), offset: next, length: 0, lengthMax };
  }

  #writeDirect(write: IncomingWrite, data: Buffer): void {
    const offset = write.next;
    write.next += data.length;
    let completion: Completion;
    try {
      completion = this.#operations.entry.export.store.write(offset, data, this);
    } catch (error) {
      this.#failed(write, errnoOfFailure(error));
      return;
    }
    if (completion === undefined) return;
    write.pending++;
    this.#trackReceived(completion, (errno) => this.#settled(write, errno));
  }

  #writePiece(write: IncomingWrite): void {
    const { buffer, offset, length } = write.piece!;
    write.piece = undefined;
    let completion: Completion;
    try {
      const { store } = this.#operations.entry.export;
      completion = store.write(offset, buffer.bytes.subarray(0, length), this.#operations);
    } catch (error) {
      buffer.release();
      this.#failed(write, errnoOfFailure(error));
      return;
    }
    if (completion === undefined) {
      this.#late = false;
      buffer.release();
      return;
    }
    this.#late = true;
    write.pending++;
    this.#operations.track(completion, (errno) => {
      buffer.release();
      this.#settled(write, errno);
    });
  }

  #settled(write: IncomingWrite, errno: number): void {
    write.pending--;
    if (errno !== 0) this.#failed(write, errno);
    if (write.pending > 0 || write.next < write.end) return;
    // If data of this write is still arriving, `receive` answers it later.
    if (write !== this.#incoming) this.#operations.answer(write, write.flags, write.errno);
  }

  #failed(write: IncomingWrite, errno: number): void {
    if (write.errno === 0) write.errno = errno;
    write.piece?.buffer.release();
    write.piece = undefined;
  }
}

/**
 * Returns how many of the available bytes to write now, so that the write ends at a block boundary or at the end of the
 * request.
 */
function wholeBlocks({ next, end }: IncomingWrite, available: number): number {
  const stop = next + available;
  if (stop === end) return available;
  return Math.max(0, stop - (stop % BLOCK_SIZE_BYTES_PREFERRED) - next);
}
