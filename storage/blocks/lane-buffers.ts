/**
 * The buffers in which bulk data goes to and from lanes (`node/data/transfer/lanes/`). The event loop should not touch
 * their bytes: files are read into them and written from them on a thread, and they bring the sums of their blocks.
 *
 * A buffer has one owner at a time. When it moves on, all older views of it become empty, so they never show other data.
 */

import { FRAME_BODY_SIZE_MAX, WIDE_DATA_SIZE_MAX } from "../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";

/** The data begins here. Headers are put just before it. */
export const DATA_AT = 8 << 10;
export const DATA_BYTES_MAX = WIDE_DATA_SIZE_MAX;
/** The two sizes of buffers that are used again. */
const BUFFER_BYTES = { usual: DATA_AT + FRAME_BODY_SIZE_MAX, wide: DATA_AT + DATA_BYTES_MAX } as const;
/** A thread keeps at most this much in unused buffers of each size. */
const SPARE_BYTES_MAX = 32 << 20;
/** A shorter read or write takes less time than passing it to a thread. */
const THREAD_BYTES_MIN = 64 << 10;

/** A buffer's contents. `sums`: a checksum per block, only for received data. */
type Contents = { dataBytes: number; sums?: Uint32Array };

const inUse = new WeakMap<ArrayBufferLike, Contents>();
/** Unused buffers by their size. Each thread has its own. */
const spares = new Map<number, ArrayBuffer[]>(Object.values(BUFFER_BYTES).map((bytes) => [bytes, []]));

/** Returns a spare or new buffer with room for this much data. */
export function bufferFor(dataBytes: number): ArrayBuffer {
  const bytes = DATA_AT + dataBytes <= BUFFER_BYTES.usual ? BUFFER_BYTES.usual : BUFFER_BYTES.wide;
  return takeSpare(bytes) ?? new ArrayBuffer(bytes);
}

/** Returns a buffer for data to send on a lane (a parallel connection). */
export function takeBuffer(dataBytes: number): Buffer<ArrayBuffer> {
  const buffer = bufferFor(dataBytes);
  inUse.set(buffer, { dataBytes });
  return Buffer.from(buffer, DATA_AT, dataBytes);
}

/** Whether `data` is the start of a buffer from `takeBuffer`. */
export function isTaken(data: Uint8Array): data is Uint8Array<ArrayBuffer> {
  const contents = inUse.get(data.buffer);
  return contents !== undefined && contents.sums === undefined && data.byteOffset === DATA_AT;
}

export function noteReceived(buffer: ArrayBuffer, contents: Required<Contents>): void {
  inUse.set(buffer, contents);
}

export function isForThread(bytes: Uint8Array): boolean {
  return bytes.length >= THREAD_BYTES_MIN && inUse.has(bytes.buffer);
}

/** Returns the checksums computed when exactly these blocks were received; undefined if there are none. */
export function laneSumsOf({ buffer, byteOffset, length }: Uint8Array): Uint32Array | undefined {
  const contents = inUse.get(buffer);
  const first = (byteOffset - DATA_AT) / BLOCK_SIZE_BYTES;
  if (contents === undefined || first < 0 || !Number.isInteger(first)) return undefined;
  const endsWithBlock =
    length % BLOCK_SIZE_BYTES === 0 || byteOffset + length === DATA_AT + contents.dataBytes;
  return endsWithBlock ? contents.sums?.subarray(first, first + blockCountOf(length)) : undefined;
}

/** Removes the buffer of `bytes` from the pool. It is then written like any other, and never recycled. */
export function disown(bytes: Uint8Array): void {
  inUse.delete(bytes.buffer);
}

/**
 * Frees the buffer of `bytes` for the next frame, if it is a lane's. No read or write of it may be in progress. Without
 * this call, the garbage collector frees it.
 */
export function recycle({ buffer }: Uint8Array): void {
  if (inUse.delete(buffer) && buffer instanceof ArrayBuffer) addSpare(buffer.transferToFixedLength());
}

/** Keeps the buffer for the next frame, or frees it. */
export function addSpare(buffer: ArrayBuffer): void {
  const alike = spares.get(buffer.byteLength);
  if (alike !== undefined && (alike.length + 1) * buffer.byteLength <= SPARE_BYTES_MAX) alike.push(buffer);
  else buffer.transfer(0);
}

export function takeSpare(bufferBytes: number): ArrayBuffer | undefined {
  return spares.get(bufferBytes)?.pop();
}

/** Frees the spare buffers at once. They are old, so only a full garbage collection would. */
export function dropSpares(): void {
  for (const alike of spares.values()) for (const buffer of alike.splice(0)) buffer.transfer(0);
}
