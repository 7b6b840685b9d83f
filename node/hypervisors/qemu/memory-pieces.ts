/**
 * Reads QEMU's memory stream, and puts it into frames that end with a whole page. Sending a frame to the other host takes
 * about the same time whatever its size is, and QEMU writes only 128 KiB at a time. So while a long pass flows fast, the
 * frames are long. Otherwise each read becomes a frame at once.
 */

import type { Socket } from "node:net";
import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../protocol/limits.ts";
import { recycle, takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { type Reader, readerOf } from "../../system/socket-reader.ts";
import { frameHead } from "../stream-frames.ts";
import { QemuExtents } from "./stream-extents.ts";

const HEAD_BYTES = frameHead("data").length;
/** Frames are long only after this much of a pass. A shorter pass may be the last, for which a frozen guest waits. */
const LONG_PASS_BYTES = 8 << 20;
/**
 * Frames are long only if the last `bytes` took at most `ms`: on a slower link, a long frame delays a frozen guest. The
 * first MiB only fill the buffers on the path, so fewer bytes would not show the link's rate.
 */
const FAST = { bytes: 8 << 20, ms: 200 } as const;
/** How long a long frame may wait for QEMU. The guest may be frozen during any later pass. */
const GATHER_MS = { firstPass: 20, laterPass: 2 } as const;

export class MemoryPieces {
  readonly #reader: Reader;
  readonly #nowMs: () => number;
  readonly #finder = new QemuExtents({ isFramed: false });
  /** The beginning of the next frame: room for its header, and a page that is not complete yet. */
  #begun = Buffer.alloc(HEAD_BYTES);
  #flow: { sinceMs: number; bytes: number; isFast: boolean };
  #pass = { bytes: 0, gatherMs: GATHER_MS.firstPass as number };
  #lastAddress = -1;

  /** `accepted`: QEMU's connection, from a server with `pauseOnConnect`, so that no data was read before. */
  constructor(accepted: Socket, nowMs = (): number => performance.now()) {
    this.#nowMs = nowMs;
    this.#flow = { sinceMs: nowMs(), bytes: 0, isFast: false };
    this.#reader = readerOf(accepted);
  }

  /** Yields frames until QEMU ends its stream or `destroy` is called. QEMU reports how the migration has ended. */
  async *frames(): AsyncGenerator<Uint8Array> {
    let next = this.#read();
    for (let frame = await next; frame !== undefined; frame = await next) {
      // QEMU fills the next frame while this one is sent.
      next = this.#read();
      if (frame.length > HEAD_BYTES) yield withHead(frame);
    }
    this.destroy();
    // Send the bytes that were held back: the finder may have mistaken them for the beginning of a page.
    if (this.#begun.length > HEAD_BYTES) yield withHead(this.#begun);
  }

  destroy(): void {
    this.#reader.close();
  }

  /** Returns the next frame without its header's contents; undefined at the end of the stream. */
  async #read(): Promise<Buffer | undefined> {
    const gathers = this.#flow.isFast && this.#pass.bytes >= LONG_PASS_BYTES;
    const room = takeBuffer(gathers ? LONG_CHUNK_SIZE_MAX : MEMORY_CHUNK_SIZE_MAX);
    const gatherMs = gathers ? this.#pass.gatherMs : 0;
    const from = this.#begun.copy(room);
    const read = room.subarray(from, from + (await this.#reader.read(room.subarray(from), { gatherMs })));
    if (read.length === 0) return void recycle(room);
    this.#count(read);
    const end = from + read.length - this.#finder.begunPageBytes;
    this.#begun = Buffer.concat([frameHead("data"), room.subarray(end, from + read.length)]);
    if (4 * end >= room.length) return room.subarray(0, end);
    // Copy a small frame out of its large buffer: the sender's memory limit counts frame bytes, not buffer sizes.
    const small = takeBuffer(end);
    room.copy(small, 0, 0, end);
    recycle(room);
    return small;
  }

  /** Follows the passes and the speed of the stream. */
  #count(read: Buffer): void {
    this.#pass.bytes += read.length;
    for (const { address } of this.#finder.push(read)) {
      if (address < this.#lastAddress) this.#pass = { bytes: 0, gatherMs: GATHER_MS.laterPass };
      this.#lastAddress = address;
    }
    const flow = this.#flow;
    const nowMs = this.#nowMs();
    flow.bytes += read.length;
    const isLate = nowMs - flow.sinceMs > FAST.ms;
    if (isLate || flow.bytes >= FAST.bytes) this.#flow = { sinceMs: nowMs, bytes: 0, isFast: !isLate };
  }
}

function withHead(frame: Buffer): Buffer {
  frame.set(frameHead("data", frame.length - HEAD_BYTES));
  return frame;
}
