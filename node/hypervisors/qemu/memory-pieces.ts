/**
 * Reads QEMU's memory stream, and puts it into frames that end with a whole page. Sending a frame to the other host takes
 * about the same time whatever its size is, and QEMU writes only 128 KiB at a time. So while a long pass flows fast, a pump
 * fills long frames. Otherwise each read becomes a frame at once.
 */

import type { Socket } from "node:net";
import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX, WIDE_DATA_SIZE_MAX } from "../../../protocol/limits.ts";
import { type Receiver, receiveFrom } from "../../../storage/nbd/receiving-socket.ts";
import { pump } from "../../system/socket-pump.ts";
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
/** The pump begins only after this much of a pass. A shorter pass may be the last, for which a frozen guest waits. */
const LONG_PASS_BYTES = 8 << 20;
/** The size of a pumped frame, and how long it may wait for QEMU. The guest may be frozen during any later pass. */
const PUMPED = {
  firstPass: { bytes: WIDE_DATA_SIZE_MAX, waitMs: 50 },
  laterPass: { bytes: LONG_CHUNK_SIZE_MAX, waitMs: 2 },
} as const;
/**
 * Pump only if the last `bytes` took at most `ms`: on a slower link, a long frame delays a frozen guest. The first MiB
 * only fill the buffers on the path, so fewer bytes would not show the link's rate.
 */
const FAST = { bytes: 8 << 20, ms: 200 } as const;

export class MemoryPieces implements Receiver {
  readonly receivesPayload = true;
  readonly #socket: Socket;
  readonly #nowMs: () => number;
  readonly #finder = new QemuExtents({ isFramed: false });
  readonly #waiting: Uint8Array[] = [];
  /** The beginning of the next frame: room for its header, and a page that is not complete yet. */
  #begun = Buffer.alloc(HEAD_BYTES);
  #flow: { sinceMs: number; bytes: number; isFast: boolean };
  #pass = { isFirst: true, bytes: 0 };
  #lastAddress = -1;
  /** While this is true, the socket is paused. */
  #isPumping = false;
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
    this.#socket.once("close", () => {
      this.#isOver = true;
      this.#wake?.();
    });
  }

  received(bytes: Buffer, length: number): void {
    this.#add(Buffer.concat([this.#begun, bytes.subarray(0, length)]));
    if (this.#isPumping || this.#waiting.length >= WAITING_MAX) this.#socket.pause();
    this.#wake?.();
  }

  /** Yields frames until QEMU ends its stream or `destroy` is called. */
  async *frames(): AsyncGenerator<Uint8Array> {
    for (;;) {
      const frame = this.#waiting.shift();
      if (!this.#isPumping && this.#socket.isPaused()) this.#socket.resume();
      if (frame !== undefined) yield frame;
      else if (this.#isOver) break;
      else if (this.#isPumping) await this.#pump();
      else
        await new Promise<void>((resolve) => {
          this.#wake = resolve;
        });
    }
    // Send the bytes that were held back: the finder may have mistaken them for the beginning of a page.
    if (this.#begun.length > HEAD_BYTES) yield withHead(this.#begun);
  }

  destroy(): void {
    this.#socket.destroy();
  }

  async #pump(): Promise<void> {
    const { bytes, waitMs } = this.#pass.isFirst ? PUMPED.firstPass : PUMPED.laterPass;
    const buffer = longFrameBuffer(bytes);
    const from = this.#begun.copy(buffer);
    const end = from + (await pump(this.#socket, buffer.subarray(from), waitMs));
    // Copy a small frame out of its large buffer: the sender's memory limit counts frame bytes, not buffer sizes.
    const isSmall = 2 * end < bytes;
    if (end === from) this.#isPumping = false;
    else this.#add(isSmall ? longFrameBuffer(end).fill(buffer.subarray(0, end)) : buffer.subarray(0, end));
    if (isSmall) freeFrame(buffer);
  }

  /** Makes a frame of `bytes`, which are `#begun` and what was read after it. */
  #add(bytes: Buffer): void {
    const read = bytes.subarray(this.#begun.length);
    this.#pass.bytes += read.length;
    for (const { address } of this.#finder.push(read)) {
      if (address < this.#lastAddress) this.#pass = { isFirst: false, bytes: 0 };
      this.#lastAddress = address;
    }
    this.#isPumping = this.#isFast(read.length) && this.#pass.bytes >= LONG_PASS_BYTES;
    const end = bytes.length - this.#finder.begunPageBytes;
    this.#begun = Buffer.concat([frameHead("data"), bytes.subarray(end)]);
    if (end > HEAD_BYTES) this.#waiting.push(withHead(bytes.subarray(0, end)));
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
}

function withHead(frame: Buffer): Buffer {
  frame.set(frameHead("data", frame.length - HEAD_BYTES));
  return frame;
}
