/** Compresses and unpacks frames with zstd, on threads beside the event loop. */

import { promisify } from "node:util";
import * as zlib from "node:zlib";
import { badField } from "../../../../protocol/bytes.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { Lanes } from "../../../../storage/turns.ts";

/** False on versions of Node.js without zstd: such a host neither sends nor accepts compressed frames. */
export const HAS_ZSTD = typeof zlib.zstdCompress === "function";

/** At most this many threads of the process work here at once. Node has four, and the guests' disks need them too. */
const THREADS_MAX = 2;

/**
 * The base-2 logarithm of zstd's window, the memory that is needed to unpack a frame. 2 MiB are more than any frame
 * needs. If a peer's frame asks for more, it is refused, so that a peer cannot use up this host's memory.
 */
const WINDOW_LOG_MAX = 21;

/**
 * To see quickly whether a frame can be compressed, only a sample is compressed: the first `PIECE_BYTES` of each
 * `STRETCH_BYTES`.
 */
const STRETCH_BYTES = 64 << 10;
const PIECE_BYTES = 4 << 10;
const FASTEST_LEVEL = -5;
/** If compression makes a frame shorter by less than this share, the frame is sent as it is. */
const GAIN_MIN = 0.05;

/** Says in some microseconds whether it is worth compressing the bytes. */
export function isCompressible(bytes: Uint8Array): boolean {
  const pieces = Math.ceil(bytes.length / STRETCH_BYTES);
  const sample = Buffer.allocUnsafe(pieces * PIECE_BYTES);
  let filled = 0;
  for (let from = 0; from < bytes.length; from += STRETCH_BYTES) {
    const piece = bytes.subarray(from, from + PIECE_BYTES);
    sample.set(piece, filled);
    filled += piece.length;
  }
  const packed = zlib.zstdCompressSync(sample.subarray(0, filled), optionsOf(FASTEST_LEVEL, filled));
  return packed.length < filled * (1 - GAIN_MIN);
}

/**
 * Compresses the bytes on another thread. `data`: the result; undefined if it is hardly shorter than the bytes.
 * `tookMs`: how long the compression took.
 */
export function pack(
  bytes: Buffer,
  level: number,
): Promise<{ data: Uint8Array | undefined; tookMs: number }> {
  return onThread(async () => {
    const startedAtMs = performance.now();
    const packed = await promisify(zlib.zstdCompress)(bytes, optionsOf(level, bytes.length));
    const data = packed.length < bytes.length * (1 - GAIN_MIN) ? packed : undefined;
    return { data, tookMs: performance.now() - startedAtMs };
  });
}

/** Returns the frame that a peer has compressed. Throws ProtocolError if it is not as long as announced. */
export async function unpack({
  sizeBytes,
  data,
}: Extract<SourceMessage, { type: "packed" }>): Promise<Uint8Array> {
  if (!HAS_ZSTD) throw badField("packed", "this host has not offered zstd compression");
  const options = {
    // Node allocates memory for the output in pieces of this size. With one byte more than the frame needs, Node
    // allocates only one piece.
    chunkSize: Math.max(zlib.constants.Z_MIN_CHUNK, sizeBytes + 1),
    maxOutputLength: sizeBytes,
    params: { [zlib.constants.ZSTD_d_windowLogMax]: WINDOW_LOG_MAX },
  };
  const frame = await onThread(() => promisify(zlib.zstdDecompress)(data, options)).catch((error: Error) => {
    throw badField("packed.data", error.message);
  });
  if (frame.length !== sizeBytes)
    throw badField("packed.sizeBytes", `the data unpacks to ${frame.length} bytes, not ${sizeBytes}`);
  return frame;
}

function optionsOf(level: number, sizeBytes: number): zlib.ZstdOptions {
  const { ZSTD_c_compressionLevel, ZSTD_c_windowLog } = zlib.constants;
  return {
    // Make room for the whole output in one piece. For each further piece, the work would have to wait for a thread
    // again.
    chunkSize: Math.max(zlib.constants.Z_MIN_CHUNK, sizeBytes + (sizeBytes >>> 7) + 64),
    params: { [ZSTD_c_compressionLevel]: level, [ZSTD_c_windowLog]: WINDOW_LOG_MAX },
  };
}

const threads = new Lanes(THREADS_MAX);

export function onThread<T>(work: () => Promise<T>): Promise<T> {
  return threads.run(work);
}
