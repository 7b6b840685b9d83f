/**
 * The buffers in which bulk data travels. Threads read, compress, encrypt and write them; the event loop only passes them
 * on. They are used again, because otherwise hundreds of MiB would wait for a full garbage collection.
 *
 * When a buffer is recycled, all its views become empty, so they never show other data.
 */

import { FRAME_BODY_SIZE_MAX } from "../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { linuxCalls } from "../files/linux.ts";

/** Shorter data takes less time to handle than to pass to a thread, so it gets an ordinary buffer. */
export const BULK_BYTES_MIN = 64 << 10;
/** The room before the data, for the fields of its message. */
const HEAD_BYTES_MAX = 8 << 10;
/** A buffer is about half full at least, because its users limit their memory by the length of the data. */
const SIZES = [128 << 10, 256 << 10, 512 << 10, FRAME_BODY_SIZE_MAX].map((bytes) => bytes + BLOCK_SIZE_BYTES);
const SPARE_BYTES_MAX = 64 << 20;
/** The spare buffers are freed when none was taken for this long. */
const IDLE_MS = 2_000;

/** `pageAt`: where the first page behind the head's room begins. */
type Place = { size: number; pageAt: number };
type Use = Place & { dataAt: number; holds: number; isRecycled: boolean };

const inUse = new WeakMap<ArrayBufferLike, Use>();
const spares = new Map<number, (Place & { buffer: ArrayBuffer })[]>(SIZES.map((size) => [size, []]));
let spareBytes = 0;
let idle: NodeJS.Timeout | undefined;

/**
 * Returns memory of this length with any contents. It ends at a page boundary. So the blocks at the end of a frame are
 * aligned for direct I/O, however long the fields before them are.
 */
export function takeBuffer(length: number): Buffer<ArrayBuffer> {
  const size = length < BULK_BYTES_MIN ? undefined : SIZES.find((each) => each >= length);
  if (size === undefined) return Buffer.allocUnsafeSlow(length);
  const spare = spares.get(size)!.pop();
  if (spare !== undefined) spareBytes -= size;
  idle?.refresh();
  const { buffer, pageAt } = spare ?? newBuffer(size);
  const dataAt = pageAt + (-length & (BLOCK_SIZE_BYTES - 1));
  inUse.set(buffer, { size, pageAt, dataAt, holds: 0, isRecycled: false });
  return Buffer.from(buffer, dataAt, length);
}

function newBuffer(size: number): Place & { buffer: ArrayBuffer } {
  const bytes = Buffer.allocUnsafeSlow(HEAD_BYTES_MAX + size + BLOCK_SIZE_BYTES);
  const intoPage = Number((linuxCalls()?.addressOf(bytes) ?? 0n) % BigInt(BLOCK_SIZE_BYTES));
  return { buffer: bytes.buffer, size, pageAt: HEAD_BYTES_MAX + BLOCK_SIZE_BYTES - intoPage };
}

export function isForThread(bytes: Uint8Array): boolean {
  return bytes.length >= BULK_BYTES_MIN && inUse.has(bytes.buffer);
}

/**
 * Returns the parts in one piece. If the last part begins a buffer of `takeBuffer`, the others are put before it, and it is
 * not copied.
 */
export function inOnePiece(parts: readonly Uint8Array[]): Uint8Array {
  const data = parts.at(-1)!;
  const headBytes = parts.reduce((sum, part) => sum + part.length, -data.length);
  if (headBytes > HEAD_BYTES_MAX || inUse.get(data.buffer)?.dataAt !== data.byteOffset)
    return Buffer.concat(parts);
  const whole = new Uint8Array(data.buffer, data.byteOffset - headBytes, headBytes + data.length);
  whole.set(Buffer.concat(parts.slice(0, -1)));
  return whole;
}

/** Returns the same bytes in memory that is never recycled. Copies them only if necessary. */
export function lasting(bytes: Uint8Array): Uint8Array {
  return inUse.has(bytes.buffer) ? Buffer.from(bytes) : bytes;
}

/** Removes the buffer of `bytes` from the pool. It is then written like any other, and never recycled. */
export function disown(bytes: Uint8Array): void {
  inUse.delete(bytes.buffer);
}

/** Postpones the recycling of these buffers until the returned function is called. */
export function hold(parts: readonly Uint8Array[]): () => void {
  const held = parts.filter(({ buffer }) => inUse.has(buffer));
  for (const { buffer } of held) inUse.get(buffer)!.holds += 1;
  return () => {
    for (const part of held.splice(0)) {
      const use = inUse.get(part.buffer);
      if (use !== undefined && --use.holds === 0 && use.isRecycled) recycle(part);
    }
  };
}

/**
 * Frees the buffer of `bytes` for other data, if it is from `takeBuffer`. A read or write of it that is in progress must
 * `hold` it. Without this call, the garbage collector frees it.
 */
export function recycle({ buffer }: Uint8Array): void {
  const use = inUse.get(buffer);
  if (use === undefined || !(buffer instanceof ArrayBuffer)) return;
  use.isRecycled = true;
  if (use.holds > 0) return;
  inUse.delete(buffer);
  const { size, pageAt } = use;
  if (spareBytes + size > SPARE_BYTES_MAX) return void buffer.transfer(0);
  spares.get(size)!.push({ buffer: buffer.transferToFixedLength(), size, pageAt });
  spareBytes += size;
  idle ??= setTimeout(dropSpares, IDLE_MS).unref();
}

function dropSpares(): void {
  for (const alike of spares.values()) for (const { buffer } of alike.splice(0)) buffer.transfer(0);
  spareBytes = 0;
  idle = undefined;
}
