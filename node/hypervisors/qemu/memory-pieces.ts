/**
 * Reads QEMU's memory stream in the same large pieces in which QEMU writes it, and puts each into one frame, up to the end
 * of its last whole page. A Node stream would read at most 64 KiB at a time. That would be slower, because sending a frame to
 * the other host takes about the same time whatever the frame's size is.
 */

import type { Socket } from "node:net";
import { MEMORY_CHUNK_SIZE_MAX } from "../../../protocol/limits.ts";
import { type Receiver, receiveFrom } from "../../../storage/nbd/receiving-socket.ts";
import { frameHead, PageFrames } from "../stream-frames.ts";
import { QemuExtents } from "./stream-extents.ts";

const PAGE_BYTES = 4096;
/**
 * At most this many bytes are read at once. With the frame's header and an incomplete page held back from the last read,
 * they still fit into one chunk, the unit in which memory is sent to the other host.
 */
const READ_BYTES = MEMORY_CHUNK_SIZE_MAX - frameHead("data").length - PAGE_BYTES;
/** At most this many frames are buffered: one that is being sent, and one that is ready when the reader returns. */
const WAITING_MAX = 2;

export class MemoryPieces implements Receiver {
  readonly receivesPayload = true;
  readonly #socket: Socket;
  readonly #finder = new QemuExtents({ isFramed: false });
  readonly #frames = new PageFrames();
  readonly #waiting: Uint8Array[] = [];
  #isOver = false;
  #wake: (() => void) | undefined;

  /** `accepted`: QEMU's connection, from a server with `pauseOnConnect`, so that no data was read before. */
  constructor(accepted: Socket) {
    this.#socket = receiveFrom(accepted, this, { staticBufferSizeBytes: READ_BYTES });
    // An error only ends the stream; QEMU reports how the migration ended.
    this.#socket.on("error", () => {});
    this.#socket.once("end", () => this.destroy());
    this.#socket.once("close", () => this.#end());
  }

  received(bytes: Buffer, length: number): void {
    const data = bytes.subarray(0, length);
    this.#finder.push(data);
    const frame = this.#frames.take(data, this.#finder.begunPageBytes);
    if (frame === undefined) return;
    this.#waiting.push(frame);
    if (this.#waiting.length >= WAITING_MAX) this.#socket.pause();
    this.#wake?.();
  }

  /** Yields frames until QEMU ends its stream or `destroy` is called. */
  async *frames(): AsyncGenerator<Uint8Array> {
    for (;;) {
      const frame = this.#waiting.shift();
      if (frame !== undefined) {
        if (this.#socket.isPaused()) this.#socket.resume();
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

  #end(): void {
    // Send the bytes that were held back: the finder may have mistaken them for the beginning of a page.
    const rest = this.#frames.rest();
    if (rest !== undefined) this.#waiting.push(rest);
    this.#isOver = true;
    this.#wake?.();
  }
}
