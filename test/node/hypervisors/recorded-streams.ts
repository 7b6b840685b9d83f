/**
 * Reads the streams in the folder `recorded`. Those of QEMU come from a machine with 2 MiB of memory in which the 12 pages from
 * 64 KiB on are filled: `qemu-system-x86_64 -M none -m 2M -device loader,addr=0x10000`. Those of xl come from a PVH Linux with
 * 112 MiB, without its memory: see make-recorded-stream.ts.
 */

import { readFileSync } from "node:fs";
import { brotliDecompressSync, gunzipSync } from "node:zlib";

export const PAGE_BYTES = 4096;

export function recordedQemuStream(version: string): Buffer {
  return gunzipSync(readFileSync(new URL(`recorded/qemu-${version}.stream.gz`, import.meta.url)));
}

/** The first compression leaves some bytes of each page, so a second one shrinks these streams to less than a tenth. */
export function recordedXlStream(version: string): Buffer {
  return brotliDecompressSync(brotliDecompressSync(readFileSync(pathOfXlStream(version))));
}

export function pathOfXlStream(version: string): URL {
  return new URL(`recorded/xl-${version}.stream.br.br`, import.meta.url);
}

/** Returns what a recorded stream of xl has in place of the contents that a page had in a pass over the memory. */
export function contentsOf(page: number, pass: number): Buffer {
  return Buffer.alloc(PAGE_BYTES, Buffer.from(Uint32Array.of(page, pass).buffer));
}
