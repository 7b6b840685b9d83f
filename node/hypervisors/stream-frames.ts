/**
 * The memory stream of a `qemu` or `xen` VM: the hypervisor's own stream, wrapped in frames. The frames also tell the
 * receiver when the stream is complete, and when it begins again.
 *
 *      0      1               5 bytes
 *     +------+---------------+
 *     | type | length        |  followed by `length` bytes; the length is big-endian
 *     +------+---------------+
 *
 *     data   `length` bytes of the hypervisor's stream
 *     whole  the hypervisor's stream has ended in order: the state is complete
 *     again  the hypervisor had to begin a new stream: drop what was received so far
 */

import { badStream } from "./errors.ts";

const FRAME_TYPE = { data: 1, whole: 2, again: 3 } as const;

const HEAD_BYTES = 5;
export const FRAME_BYTES_MAX = 16 << 20;

export type StreamPart = { type: "data"; data: Uint8Array } | { type: "whole" | "again" };

export function frameHead(type: keyof typeof FRAME_TYPE, length = 0): Buffer {
  const head = Buffer.alloc(HEAD_BYTES);
  head.writeUInt8(FRAME_TYPE[type], 0);
  head.writeUInt32BE(length, 1);
  return head;
}

/**
 * Puts a hypervisor's stream into frames that do not cut a page in two: only a page that is in one piece can be left out if
 * the destination has it (PROTOCOL.md §2.9).
 */
export class PageFrames {
  /** The beginning of a page that is not complete yet. */
  #begun = Buffer.alloc(0);

  /**
   * Returns a frame with the next bytes of the stream; the caller may reuse the memory of `data` afterwards. The last
   * `begunBytes` belong to an incomplete page, and are held back until the next call. Returns undefined if all bytes are
   * held back.
   */
  take(data: Uint8Array, begunBytes: number): Buffer | undefined {
    const length = this.#begun.length + data.length - begunBytes;
    const parts = [this.#begun, data];
    if (length === 0) {
      this.#begun = Buffer.concat(parts);
      return undefined;
    }
    const frame = Buffer.concat([frameHead("data", length), ...parts], HEAD_BYTES + length);
    this.#begun = Buffer.from(data.subarray(data.length - begunBytes));
    return frame;
  }

  /** Returns a frame with the bytes that `take` has held back; undefined if there are none. Call this at the end. */
  rest(): Buffer | undefined {
    return this.take(Buffer.alloc(0), 0);
  }
}

/** Splits a received stream into its frames. Buffers only the head of a frame; data is passed on as it arrives. */
export class FrameReader {
  readonly #head = Buffer.alloc(HEAD_BYTES);
  #headBytes = 0;
  #dataBytes = 0;

  /**
   * Takes the next bytes and yields what they contain. Throws HYPERVISOR_BAD_STREAM; the stream cannot be continued
   * after that.
   */
  *push(bytes: Uint8Array): Generator<StreamPart> {
    let at = 0;
    while (at < bytes.length) {
      if (this.#dataBytes > 0) {
        const data = bytes.subarray(at, at + this.#dataBytes);
        at += data.length;
        this.#dataBytes -= data.length;
        yield { type: "data", data };
        continue;
      }
      const part = bytes.subarray(at, at + HEAD_BYTES - this.#headBytes);
      this.#head.set(part, this.#headBytes);
      this.#headBytes += part.length;
      at += part.length;
      if (this.#headBytes < HEAD_BYTES) return;
      this.#headBytes = 0;
      const type = this.#head.readUInt8(0);
      const length = this.#head.readUInt32BE(1);
      if (type === FRAME_TYPE.data && length <= FRAME_BYTES_MAX) this.#dataBytes = length;
      else if (type === FRAME_TYPE.whole && length === 0) yield { type: "whole" };
      else if (type === FRAME_TYPE.again && length === 0) yield { type: "again" };
      else {
        throw badStream(`the memory stream has an invalid frame (type ${type}, ${length} bytes)`);
      }
    }
  }
}
