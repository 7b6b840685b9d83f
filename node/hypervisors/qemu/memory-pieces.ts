/**
 * Reads QEMU's memory stream, and puts it into frames that end with a whole page. Sending a frame to the other host takes
 * about the same time whatever its size is, so frames should be large. A Node stream would read at most 64 KiB at a time,
 * and QEMU writes 128 KiB at a time. So while a long pass flows fast, several reads are gathered into one frame.
 */

import type { Socket } from "node:net";
import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../protocol/limits.ts";
import { type Receiver, receiveFrom } from "../../../storage/nbd/receiving-socket.ts";
import { freeFrame, longFrameBuffer } from "../frame-buffers.ts";
import { frameHead } from "../stream-frames.ts";
import { QemuExtents } from "./stream-extents.ts";

const PAGE_BYTES = 4096;
const HEAD_BYTES = frameHead("data").length;
/**
 * Maximum size of one read. A read, the frame header and a partial page from the previous read must together fit into
 * one memory chunk sent to the other host.
 */
const READ_BYTES = MEMORY_CHUNK_SIZE_MAX - HEAD_BYTES - PAGE_BYTES;
/** At most this many frames are buffered: one that is being sent, and one that is ready when the reader returns. */
const WAITING_MAX = 2;
/** A gathered frame ends when it has less room than this. */
const ROOM_BYTES_MIN = 32 << 10;
/** Reads are gathered only after this much of a pass. A shorter pass may be the last, for which a frozen guest waits. */
const LONG_PASS_BYTES = 8 << 20;
/** A gathered frame waits at most this long for the next read. */
const GATHER_MS = 2;
/**
 * Gather reads only if the last `bytes` took at most `ms`: on a slower link, buffered frames delay a frozen guest. The
 * first MiB only fill the buffers on the path, so fewer bytes would not show the link's rate.
 */
const FAST = { bytes: 8 << 20, ms: 200 } as const;

export class MemoryPieces implements Receiver {
  readonly receivesPayload = true;
  readonly #socket: Socket;
  readonly #nowMs: () => number;
  readonly #finder = new QemuExtents({ isFramed: false });
  readonly #waiting: Uint8Array[] = [];
  /** The next frame, which has `#length` bytes so far, its header included. */
  #frame = Buffer.allocUnsafeSlow(HEAD_BYTES);
  #length = HEAD_BYTES;
  /** The buffer of a frame that was ended early. The socket's next read may still go there. */
  #abandoned: Buffer | undefined;
  #gathering: NodeJS.Timeout | undefined;
  #flow: { sinceMs: number; bytes: number; isFast: boolean };
  #passBytes = 0;
  #lastAddress = -1;
  #isOver = false;
  #wake: (() => void) | undefined;

  /** `accepted`: QEMU's connection, from a server with `pauseOnConnect`, so that no data was read before. */
  constructor(accepted: Socket, nowMs = (): number => performance.now()) {
    this.#nowMs = nowMs;
    this.#flow = { sinceMs: nowMs(), bytes: 0, isFast: false };
    this.#socket = receiveFrom(accepted, this, { staticBufferSizeBytes: READ_BYTES });
    // An error only ends the stream; QEMU reports how the migration ended.
    this.#socket.on("error", () => {});
    this.#socket.once("end", () => this.destroy());
    this.#socket.once("close", () => this.#end());
  }

  received(bytes: Buffer, length: number): void {
    this.#passBytes += length;
    const gathers = this.#isFast(length) && this.#passBytes >= LONG_PASS_BYTES;
    if (this.#length + length > (gathers ? LONG_CHUNK_SIZE_MAX : MEMORY_CHUNK_SIZE_MAX)) this.#endFrame();
    if (this.#length + length > this.#frame.length)
      this.#enlarge(gathers ? LONG_CHUNK_SIZE_MAX : this.#length + length);
    // The bytes are elsewhere if there was no `room`, or if that frame has ended since.
    if (bytes.buffer !== this.#frame.buffer || bytes.byteOffset !== this.#length)
      bytes.copy(this.#frame, this.#length, 0, length);
    this.#length += length;
    const address = this.#finder.push(bytes.subarray(0, length)).at(-1)?.address ?? this.#lastAddress;
    if (address < this.#lastAddress) this.#passBytes = 0;
    this.#lastAddress = address;
    if (this.#abandoned !== undefined) freeFrame(this.#abandoned);
    this.#abandoned = undefined;
    if (!gathers) this.#endFrame();
    else this.#gathering = this.#gathering?.refresh() ?? setTimeout(() => this.#gathered(), GATHER_MS);
    if (LONG_CHUNK_SIZE_MAX - this.#length >= ROOM_BYTES_MIN) return;
    this.#endFrame();
    this.#enlarge(LONG_CHUNK_SIZE_MAX);
  }

  /** While reads are gathered, they go straight into their frame. */
  room(): Buffer | undefined {
    if (this.#frame.length < LONG_CHUNK_SIZE_MAX) return undefined;
    return this.#frame.subarray(this.#length, this.#length + READ_BYTES);
  }

  /** Yields frames until QEMU ends its stream or `destroy` is called. */
  async *frames(): AsyncGenerator<Uint8Array> {
    for (;;) {
      const frame = this.#waiting.shift();
      if (frame !== undefined) {
        if (this.#socket.isPaused()) this.#socket.resume();
        this.#gathering?.refresh();
        yield frame;
      } else if (this.#isOver) {
        return;
      } else {
        await new Promise<void>((resolve) => {
          this.#wake = resolve;
        });
      }
    }
  }

  destroy(): void {
    this.#socket.destroy();
  }

  #enlarge(bytes: number): void {
    const frame = bytes === LONG_CHUNK_SIZE_MAX ? longFrameBuffer() : Buffer.allocUnsafeSlow(bytes);
    this.#frame.copy(frame, 0, 0, this.#length);
    this.#frame = frame;
  }

  /** Counts bytes that were read, and returns whether the stream flows fast. */
  #isFast(length: number): boolean {
    const flow = this.#flow;
    const nowMs = this.#nowMs();
    flow.bytes += length;
    const isLate = nowMs - flow.sinceMs > FAST.ms;
    if (isLate || flow.bytes >= FAST.bytes) this.#flow = { sinceMs: nowMs, bytes: 0, isFast: !isLate };
    return this.#flow.isFast;
  }

  /** Called after `GATHER_MS` without data. If frames are still queued, the socket may only have been paused. */
  #gathered(): void {
    const passBytes = this.#passBytes;
    // Timers run before reads. So if this process was busy, the next data may be waiting in the socket.
    setImmediate(() => {
      if (this.#passBytes === passBytes && this.#waiting.length === 0) this.#endFrame({ isReadInto: true });
    });
  }

  /**
   * Emits the current frame. Keeps the last `heldBytes`, an incomplete page, for the next frame. `isReadInto`: the socket
   * has its `room` in this buffer, so the reader gets a copy and cannot free it.
   */
  #endFrame({ heldBytes = this.#finder.begunPageBytes, isReadInto = false } = {}): void {
    const end = this.#length - heldBytes;
    if (end === HEAD_BYTES) return;
    const frame = this.#frame.subarray(0, end);
    frame.set(frameHead("data", end - HEAD_BYTES));
    // Copy a small frame out of its large buffer: the sender's memory limit counts frame bytes, not buffer sizes.
    const isCopied = isReadInto || 2 * end < this.#frame.length;
    this.#waiting.push(isCopied ? longFrameBuffer(end).fill(frame) : frame);
    if (isCopied) this.#abandoned = this.#frame;
    this.#frame = Buffer.concat([frameHead("data"), this.#frame.subarray(end, this.#length)]);
    this.#length = this.#frame.length;
    if (this.#waiting.length >= WAITING_MAX) this.#socket.pause();
    this.#wake?.();
  }

  #end(): void {
    clearTimeout(this.#gathering);
    this.#gathering = undefined;
    // Send the bytes that were held back: the finder may have mistaken them for the beginning of a page.
    this.#endFrame({ heldBytes: 0 });
    this.#isOver = true;
    this.#wake?.();
  }
}
