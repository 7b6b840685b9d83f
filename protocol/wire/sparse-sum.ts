/**
 * A checksum for long frames that reads only a small part of them. TLS protects the bytes on the wire. This sum finds
 * faults of our own hosts, such as a buffer that was written again before it was sent.
 */

import { FRAME_BODY_SIZE_MAX } from "../limits.ts";

/**
 * The checksum covers this many bytes at the start of a body in full. The fields before the blocks or memory fit in
 * them.
 */
const WHOLE_BYTES = 4096;
const WORD_BYTES = 4;

/**
 * Distance between the sampled words. It is a prime, so that each block is sampled at different offsets: many blocks
 * differ from others only in a few bytes.
 */
export const STEP_BYTES = 353;

const HEAD_BYTES = 4;
const WORDS_MAX = Math.ceil(FRAME_BODY_SIZE_MAX / STEP_BYTES);

/** Holds the bytes that are summed. All frames share this buffer, because allocating one takes as long as the sum. */
const summed = new Uint8Array(HEAD_BYTES + WORD_BYTES + WHOLE_BYTES + WORDS_MAX * WORD_BYTES);
const summedWords = new DataView(summed.buffer);

/**
 * Returns the bytes of a frame that its sparse checksum covers: type and flags (`head`), the body's length, and the
 * body's first `WHOLE_BYTES`. A longer body also gives one word every `STEP_BYTES`, aligned so that its last word is
 * included.
 *
 * `parts` are the body, split in any way. The next call overwrites the result.
 */
export function sampleOf(head: Uint8Array, parts: readonly Uint8Array[]): Uint8Array {
  const sizeBytes = parts.reduce((sum, part) => sum + part.length, 0);
  summed.set(head);
  summedWords.setUint32(HEAD_BYTES, sizeBytes);
  let to = HEAD_BYTES + WORD_BYTES;
  const wordsFrom = to + WHOLE_BYTES;
  for (const part of parts) {
    if (to === wordsFrom) break;
    const piece = part.subarray(0, wordsFrom - to);
    summed.set(piece, to);
    to += piece.length;
  }
  const isSampled = sizeBytes > WHOLE_BYTES && sizeBytes <= FRAME_BODY_SIZE_MAX;
  return summed.subarray(0, isSampled ? gatherWords(parts, sizeBytes, to) : to);
}

/** Copies one word every `STEP_BYTES` of the body into `summed`, from offset `to` on. Returns the offset after them. */
function gatherWords(parts: readonly Uint8Array[], sizeBytes: number, to: number): number {
  /** Where the next word begins, counted from the beginning of the part. Negative if it began in an earlier part. */
  let at = (sizeBytes - WORD_BYTES) % STEP_BYTES;
  for (const part of parts) {
    if (at < 0) {
      summed.set(part.subarray(0, at + WORD_BYTES), to - at);
      if (at + WORD_BYTES <= part.length) {
        at += STEP_BYTES;
        to += WORD_BYTES;
      }
    }
    const from = new DataView(part.buffer, part.byteOffset, part.length);
    const last = part.length - WORD_BYTES;
    for (; at <= last; at += STEP_BYTES, to += WORD_BYTES) summedWords.setUint32(to, from.getUint32(at));
    if (at >= 0 && at < part.length) summed.set(part.subarray(at), to);
    at -= part.length;
  }
  return to;
}
