/**
 * Encrypts a file of kept memory with AES-256 in counter mode. The counter is the offset in the file, so each part can be
 * read by itself. A key must serve one file, and each offset must be written once. The file needs no authentication:
 * a page is used only if its tag equals that of the guest's page at the source.
 */

import { type Cipheriv, createCipheriv } from "node:crypto";

const COUNTER_BYTES = 16;
/** No hypervisor leaves out less memory than this, so it is the smallest hole in a file. */
const SECTOR_BYTES = 512;
const STEP_BYTES = 1 << 20;

/** Encrypts `bytes` in place, for this offset of the file. */
export function encrypt(key: Uint8Array, offset: number, bytes: Uint8Array): void {
  inSteps(cipherAt(key, offset), bytes, (part, result) => part.set(result));
}

/** Decrypts whole sectors in place. Those that were never written stay zero. */
export function decrypt(key: Uint8Array, offset: number, bytes: Uint8Array): void {
  inSteps(cipherAt(key, offset), bytes, (part, result) => {
    const sectors = new DataView(part.buffer, part.byteOffset, part.length);
    // One encrypted sector in 2^64 begins like a hole. Its page then only has another tag.
    const isHole = (at: number): boolean => sectors.getInt32(at) === 0 && sectors.getInt32(at + 4) === 0;
    for (let from = 0, end = 0; from < part.length; from = end + SECTOR_BYTES) {
      for (end = from; end < part.length && !isHole(end); ) end += SECTOR_BYTES;
      if (end > from) part.set(result.subarray(from, end), from);
    }
  });
}

function cipherAt(key: Uint8Array, offset: number): Cipheriv {
  const counter = Buffer.alloc(COUNTER_BYTES);
  counter.writeBigUInt64BE(BigInt(Math.floor(offset / COUNTER_BYTES)), 8);
  const cipher = createCipheriv("aes-256-ctr", key, counter);
  cipher.update(Buffer.alloc(offset % COUNTER_BYTES));
  return cipher;
}

function inSteps(
  cipher: Cipheriv,
  bytes: Uint8Array,
  take: (part: Uint8Array, result: Buffer) => void,
): void {
  for (let from = 0; from < bytes.length; from += STEP_BYTES) {
    const part = bytes.subarray(from, from + STEP_BYTES);
    const result = cipher.update(part);
    take(part, result);
    // Free the result now: leaving it to the garbage collector takes longer than the cipher does.
    if (result.length === result.buffer.byteLength) result.buffer.transfer(0);
  }
}
