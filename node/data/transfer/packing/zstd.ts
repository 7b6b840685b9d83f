/** Compresses and unpacks frames with zstd, on threads beside the event loop. */

import { availableParallelism } from "node:os";
import { promisify } from "node:util";
import * as zlib from "node:zlib";
import { badField } from "../../../../protocol/bytes.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { recycle, takeBuffer } from "../../../../storage/blocks/bulk-buffers.ts";
import { Semaphore } from "../../../../storage/queues.ts";
import { onPool, systemCalls } from "../../../system/libc.ts";

/** False on versions of Node.js without zstd: such a host neither sends nor accepts compressed frames. */
export const HAS_ZSTD = typeof zlib.zstdCompress === "function";

/** At most this many threads of the process work here at once. */
export const PACKING_THREADS = Math.max(2, Math.min(4, availableParallelism()));

/**
 * The base-2 logarithm of zstd's window. 2 MiB are more than any frame needs. Node's own decompressor would allocate what a
 * peer's frame asks for, so it refuses more.
 */
const WINDOW_LOG_MAX = 21;

/**
 * The zstd in Node's executable, if that exports it. Unlike Node's own functions, it keeps its tables from frame to frame,
 * and writes into our buffers. Each thread needs a context of its own.
 */
const native = systemCalls((_libc, koffi) => {
  const own = koffi.load(null);
  const job = (signature: string, create: () => unknown) => {
    const [call, contexts] = [own.func(signature), [] as unknown[]];
    return async (into: Uint8Array, from: Uint8Array, ...level: number[]): Promise<number> => {
      const context = contexts.pop() ?? create();
      const length = await onPool(call, context, into, into.length, from, from.length, ...level);
      contexts.push(context);
      return length;
    };
  };
  const buffers = "void *context, void *into, size_t, const void *from, size_t";
  return {
    pack: job(`intptr_t ZSTD_compressCCtx(${buffers}, int level)`, own.func("void *ZSTD_createCCtx()")),
    unpack: job(`intptr_t ZSTD_decompressDCtx(${buffers})`, own.func("void *ZSTD_createDCtx()")),
  };
});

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

/** Compresses the bytes on another thread. Returns undefined if that makes them hardly shorter. */
export function pack(bytes: Uint8Array, level: number): Promise<Uint8Array | undefined> {
  const bytesMax = Math.floor(bytes.length * (1 - GAIN_MIN));
  return onThread(async () => {
    const zstd = native();
    if (zstd === undefined) {
      const packed = await promisify(zlib.zstdCompress)(bytes, optionsOf(level, bytes.length));
      return packed.length <= bytesMax ? packed : undefined;
    }
    const room = takeBuffer(bytesMax);
    const length = await zstd.pack(room, bytes, level);
    return length > 0 ? room.subarray(0, length) : void recycle(room);
  });
}

/** Returns the frame that a peer has compressed. Throws ProtocolError if it is not as long as announced. */
export async function unpack({
  sizeBytes,
  data,
}: Extract<SourceMessage, { type: "packed" }>): Promise<Uint8Array> {
  if (!HAS_ZSTD) throw badField("packed", "this host has not offered zstd compression");
  const frame = await onThread(() => unpacked(data, sizeBytes)).catch((error: Error) => {
    throw badField("packed.data", error.message);
  });
  if (frame.length !== sizeBytes)
    throw badField("packed.sizeBytes", `the data unpacks to ${frame.length} bytes, not ${sizeBytes}`);
  return frame;
}

async function unpacked(data: Uint8Array, bytesMax: number): Promise<Uint8Array> {
  const zstd = native();
  if (zstd === undefined) {
    const params = { [zlib.constants.ZSTD_d_windowLogMax]: WINDOW_LOG_MAX };
    return promisify(zlib.zstdDecompress)(data, { maxOutputLength: bytesMax, params });
  }
  const room = takeBuffer(bytesMax);
  const length = await zstd.unpack(room, data);
  if (length < 0) throw new Error("the data is damaged, or longer than announced");
  return room.subarray(0, length);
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

const threads = new Semaphore(PACKING_THREADS);

export function areThreadsBusy(): boolean {
  return threads.isFull;
}

export function onThread<T>(work: () => Promise<T>): Promise<T> {
  return threads.run(work);
}
