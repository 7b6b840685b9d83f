/**
 * A wide frame is too long for a channel's own stream. If its lanes have just ended, it travels there in pieces:
 *
 *     mark[16] · u32 length · u32 CRC-32        then frames with the pieces
 */

import { crc32 } from "node:zlib";
import { badField } from "../../../../protocol/bytes.ts";
import { FRAME_BODY_SIZE_MAX, WIDE_BODY_SIZE_MAX } from "../../../../protocol/limits.ts";
import { FRAME_HEADER_SIZE } from "../../../../protocol/wire.ts";
import { MARK_BYTES } from "./laned-channel.ts";

export const STREAM_FRAME_BYTES_MAX = FRAME_HEADER_SIZE + FRAME_BODY_SIZE_MAX;
export const ANNOUNCEMENT_BYTES = MARK_BYTES + 8;
const SUM_AT = MARK_BYTES + 4;

/** Yields the announcement of a frame, and then its pieces. */
export function* cutFrame(parts: readonly Uint8Array[], mark: Buffer): Generator<Uint8Array> {
  const frame = Buffer.concat(parts);
  const announcement = Buffer.concat([mark], ANNOUNCEMENT_BYTES);
  announcement.writeUInt32BE(frame.length, MARK_BYTES);
  announcement.writeUInt32BE(crc32(frame), SUM_AT);
  yield announcement;
  for (let at = 0; at < frame.length; at += STREAM_FRAME_BYTES_MAX)
    yield frame.subarray(at, at + STREAM_FRAME_BYTES_MAX);
}

/** Joins the pieces of one frame. Throws ProtocolError if they differ from their announcement. */
export class FrameJoiner {
  readonly #frame: Uint8Array;
  readonly #sum: number;
  #filled = 0;

  constructor(announcement: Buffer) {
    const length = announcement.readUInt32BE(MARK_BYTES);
    if (length > FRAME_HEADER_SIZE + WIDE_BODY_SIZE_MAX)
      throw badField("lanes.length", `a frame of ${length} bytes is too long`);
    this.#frame = new Uint8Array(length);
    this.#sum = announcement.readUInt32BE(SUM_AT);
  }

  /** Returns the frame if this piece completes it. */
  add(piece: Uint8Array): Uint8Array | undefined {
    if (this.#filled + piece.length > this.#frame.length)
      throw badField("lanes.piece", "a frame is longer than announced");
    this.#frame.set(piece, this.#filled);
    this.#filled += piece.length;
    if (this.#filled < this.#frame.length) return undefined;
    if (crc32(this.#frame) !== this.#sum) throw badField("lanes.sum", "a frame has a wrong checksum");
    return this.#frame;
  }
}
