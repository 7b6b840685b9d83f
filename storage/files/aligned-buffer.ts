/** Buffers for direct I/O, which bypasses the page cache. */

import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { linuxCalls } from "./linux.ts";

/** Returns memory that begins at a multiple of 4 KiB, as O_DIRECT needs it. */
export function alignedBuffer(length: number): Uint8Array<ArrayBuffer> {
  const bytes = new Uint8Array(length + BLOCK_SIZE_BYTES);
  const at = BLOCK_SIZE_BYTES - Number((linuxCalls()?.addressOf(bytes) ?? 0n) % BigInt(BLOCK_SIZE_BYTES));
  return bytes.subarray(at, at + length);
}

/** Whether direct I/O can move `bytes` at this offset of a file. */
export function isAligned(offset: number, bytes: Uint8Array): boolean {
  if (offset % BLOCK_SIZE_BYTES !== 0 || bytes.length % BLOCK_SIZE_BYTES !== 0) return false;
  return (linuxCalls()?.addressOf(bytes) ?? 1n) % BigInt(BLOCK_SIZE_BYTES) === 0n;
}
