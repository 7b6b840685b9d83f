/**
 * Makes a stream for the folder `recorded` from one that was recorded on Xen: `npx node
 * test/node/hypervisors/make-recorded-stream.ts RECORDING.gz 4.17`. Replaces the contents of all pages, so that nothing of
 * the guest's memory is left. The rest stays as it was. Prints the figures that recorded-streams.test.ts needs.
 *
 * To record a stream, run `xl migrate -s '' DOMAIN SCRIPT`, and end it when the file does not grow any more. SCRIPT prints `xl
 * migration receiver ready, send binary domain data.` and a line break, and copies its input to a file.
 */

import { readFileSync, writeFileSync } from "node:fs";
import { brotliCompressSync, constants, gunzipSync } from "node:zlib";
import { contentsOf, PAGE_BYTES, pathOfXlStream } from "./recorded-streams.ts";

/** The beginning of libxc's part. */
const LIBXC = Buffer.from("\xff\xff\xff\xff\xff\xff\xff\xffXENF", "latin1");
const LIBXC_HEADERS_BYTES = 40;
const RECORD = { end: 0, pages: 1 } as const;
/** Pages of this type and of higher ones have no contents. */
const EMPTY_TYPE_MIN = 0xdn;

const [recording = "", version = ""] = process.argv.slice(2);
const stream = gunzipSync(readFileSync(recording));
const figures = { passes: 0, pages: 0 };
let lastNumber = Number.POSITIVE_INFINITY;
for (let at = stream.indexOf(LIBXC) + LIBXC_HEADERS_BYTES; stream.readUInt32LE(at) !== RECORD.end; ) {
  const length = stream.readUInt32LE(at + 4);
  if (stream.readUInt32LE(at) === RECORD.pages) replace(stream.subarray(at + 8, at + 8 + length));
  at += 8 + Math.ceil(length / 8) * 8;
}
writeFileSync(pathOfXlStream(version), compressed(compressed(stream)));
console.info(figures);

function compressed(data: Buffer): Buffer {
  return brotliCompressSync(data, { params: { [constants.BROTLI_PARAM_LGWIN]: 24 } });
}

/** Replaces the contents of the pages in one record, which has their number, then a word for each, then the contents. */
function replace(record: Buffer): void {
  const count = record.readUInt32LE(0);
  const words = Array.from({ length: count }, (_, at) => record.readBigUInt64LE(8 + 8 * at));
  const numbers = words.map((word) => Number(BigInt.asUintN(52, word)));
  if (numbers[0]! <= lastNumber) figures.passes += 1;
  lastNumber = numbers.at(-1)!;
  const filled = numbers.filter((_, at) => words[at]! >> 60n < EMPTY_TYPE_MIN);
  const contents = record.subarray(8 + 8 * count);
  if (contents.length !== filled.length * PAGE_BYTES)
    throw new Error("a record has other contents than pages");
  for (const [at, page] of filled.entries()) contentsOf(page, figures.passes).copy(contents, at * PAGE_BYTES);
  figures.pages += filled.length;
}
