/**
 * The checksum of a block of 4 KiB: CRC-32, as zlib computes it. It finds damage. A guest can make two blocks with one
 * sum, so never leave a block unsent because its sum matches.
 */

import { createRequire } from "node:module";
import { crc32 as zlibCrc32 } from "node:zlib";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";

export const SUM_UNKNOWN = 0;
/** The checksum of an all-zero block or a hole. */
export const SUM_ZERO = 1;
/** The lowest ordinary checksum. 0 and 1 are reserved, so a CRC of 0 or 1 is stored as this. */
export const SUM_MIN = 2;

const ZEROES = Buffer.alloc(BLOCK_SIZE_BYTES);
const CRC_OF_ZEROES = zlibCrc32(ZEROES);

type Crc32 = (bytes: Uint8Array, initial?: number) => number;

let chosen: Crc32 | undefined;

/** Loads a native CRC-32, equal to zlib's but three times as fast. Undefined if the package does not load. */
export function nativeCrc32(): Crc32 | undefined {
  try {
    return (createRequire(import.meta.url)("@node-rs/crc32") as { crc32: Crc32 }).crc32;
  } catch {
    return undefined;
  }
}

export function crc32(bytes: Uint8Array, initial?: number): number {
  chosen ??= nativeCrc32() ?? zlibCrc32;
  return chosen(bytes, initial);
}

/** Returns a block's checksum. A short block is padded with zeroes. */
export function sumOf(block: Uint8Array): number {
  const whole = block.length === BLOCK_SIZE_BYTES ? block : Buffer.concat([block], BLOCK_SIZE_BYTES);
  const crc = crc32(whole);
  return crc === CRC_OF_ZEROES && ZEROES.equals(whole) ? SUM_ZERO : Math.max(crc, SUM_MIN);
}

/** Returns a checksum for each block of `data`, which must begin at a block boundary. */
export function sumsOf(data: Uint8Array): Uint32Array<ArrayBuffer> {
  const { buffer, byteOffset, length } = data;
  const sums = new Uint32Array(blockCountOf(length));
  for (let index = 0, at = 0; at < length; index++, at += BLOCK_SIZE_BYTES)
    sums[index] = sumOf(new Uint8Array(buffer, byteOffset + at, Math.min(BLOCK_SIZE_BYTES, length - at)));
  return sums;
}

/** Returns the sums as little-endian bytes, without a copy. Sojourn runs only on little-endian processors. */
export function encodeSums(sums: Uint32Array): Uint8Array {
  return new Uint8Array(sums.buffer, sums.byteOffset, sums.byteLength);
}

export function decodeSums(bytes: Uint8Array): Uint32Array {
  return new Uint32Array(new Uint8Array(bytes).buffer, 0, bytes.length >>> 2);
}
