/**
 * The buffers of long frames in an outgoing memory stream. A frame is kept until the destination has taken it. By then
 * only a full garbage collection would free it, and hundreds of MiB would pile up. So its last reader frees it.
 */

import { LONG_CHUNK_SIZE_MAX } from "../../protocol/limits.ts";

const freeable = new WeakSet<ArrayBufferLike>();

/** Returns a buffer for one frame. Once the frame is in the stream, its producer must not use the buffer any more. */
export function longFrameBuffer(length = LONG_CHUNK_SIZE_MAX): Buffer<ArrayBuffer> {
  const bytes = Buffer.allocUnsafeSlow(length);
  freeable.add(bytes.buffer);
  return bytes;
}

/** Returns the same bytes in a buffer that outlasts `freeFrame`. Copies them only if necessary. */
export function lasting(
  bytes: Uint8Array,
  allocate: (length: number) => Uint8Array = Buffer.allocUnsafeSlow,
): Uint8Array {
  if (!freeable.has(bytes.buffer)) return bytes;
  const copy = allocate(bytes.length);
  copy.set(bytes);
  return copy;
}

/** Frees the frame's buffer if it is from `longFrameBuffer`. All views of it become empty. */
export function freeFrame({ buffer }: Uint8Array): void {
  if (freeable.delete(buffer) && buffer instanceof ArrayBuffer) buffer.transfer(0);
}
