/**
 * Compresses the frames of one channel as one stream, so that a frame can refer to the frames before it. On a slow link
 * the window is so long that rewritten pages and blocks are sent as differences. The frames have to be unpacked in the
 * same order.
 */

import { setImmediate } from "node:timers/promises";
import * as zlib from "node:zlib";
import { badField } from "../../../../protocol/bytes.ts";
import { toError } from "../../../../protocol/errors.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { SerialQueue } from "../../../../storage/queues.ts";
import { HAS_ZSTD, onThread } from "./zstd.ts";

/**
 * The base-2 logarithm of zstd's window: a frame can refer to the last 4 MiB, or to the last 64 MiB with a long window.
 * Both hosts need this much memory for each channel, and the receiver refuses a stream that needs more.
 */
const WINDOW_LOG = { short: 22, long: 26 } as const;
/** A host with less free memory than this uses no long windows. */
const FREE_BYTES_MIN = 1 << 30;
const PIECE_BYTES = 1 << 18;
/**
 * The level is chosen again only after this many bytes, because another level needs a new stream, which cannot refer to
 * the older frames. `soon` applies to a change to a faster level, and to the first level, which was chosen before the
 * link was measured.
 */
const LEVEL_BYTES = { soon: 4 << 20, later: 16 << 20 } as const;

/** `isLong`: whether to use a long window. Both settings only count when a stream begins. */
export type PackingSettings = { level: number; isLong?: boolean };

type PackedNext = Extract<SourceMessage, { type: "packed-next" }>;

export class PackingStream {
  #stream: ({ zstd: Through } & Required<PackingSettings>) | undefined;
  /** How much was compressed since the level was chosen. */
  #levelBytes = 0;
  #isFirstChoice = true;
  readonly #queue = new SerialQueue();
  #isClosed = false;

  /** Compresses the next frame on another thread. */
  pack(bytes: Buffer, { level, isLong = false }: PackingSettings): Promise<PackedNext> {
    return this.#queue.run(() => onThread(() => this.#pack(bytes, { level, isLong })));
  }

  close(): void {
    this.#isClosed = true;
    this.#stream?.zstd.close();
  }

  async #pack(bytes: Buffer, wanted: Required<PackingSettings>): Promise<PackedNext> {
    if (this.#isClosed) throw new Error("the channel is closed");
    const isFirst = this.#stream === undefined || this.#isOver(wanted);
    if (isFirst) {
      this.#stream?.zstd.close();
      this.#stream = { zstd: new Through(compressor(wanted)), ...wanted };
    }
    const { zstd } = this.#stream!;
    this.#levelBytes += bytes.length;
    const data = await zstd.take(bytes, Number.POSITIVE_INFINITY);
    return { type: "packed-next", isFirst, sizeBytes: bytes.length, data };
  }

  #isOver({ level, isLong }: Required<PackingSettings>): boolean {
    const stream = this.#stream!;
    const isFaster = level < stream.level;
    if (this.#levelBytes < (isFaster || this.#isFirstChoice ? LEVEL_BYTES.soon : LEVEL_BYTES.later))
      return false;
    this.#isFirstChoice = false;
    this.#levelBytes = 0;
    if (stream.isLong !== isLong) return true;
    // Keep a long window rather than switch to a stronger level: the new stream would start with an empty window.
    return isFaster || (!isLong && level !== stream.level);
  }
}

export class UnpackingStream {
  #stream: Through | undefined;
  #isLong: boolean;

  /** `isLong`: whether the peer may use a long window. */
  constructor({ isLong = false } = {}) {
    this.#isLong = isLong;
  }

  /** From now on, the peer may use a long window. */
  allowLong(): void {
    this.#isLong = true;
  }

  /**
   * Returns the frame that the peer has compressed. Throws ProtocolError if it is not as long as announced. Stops
   * unpacking when there is more.
   */
  async unpack({ isFirst, sizeBytes, data }: PackedNext): Promise<Uint8Array> {
    if (!HAS_ZSTD) throw badField("packed-next", "this host has not offered zstd stream compression");
    if (isFirst) {
      this.close();
      this.#stream = new Through(decompressor(this.#isLong));
    }
    const stream = this.#stream;
    if (stream === undefined)
      throw badField("packed-next.isFirst", "compressed data arrived before the start of its stream");
    const frame = await onThread(() => stream.take(data, sizeBytes)).catch((error: unknown) => {
      throw badField("packed-next.data", toError(error).message);
    });
    if (frame.length === sizeBytes) return frame;
    throw badField("packed-next.sizeBytes", `the data unpacks to ${frame.length} bytes, not ${sizeBytes}`);
  }

  close(): void {
    this.#stream?.close();
    this.#stream = undefined;
  }
}

/** Whether this host has the memory for streams with a long window. */
export function hasMemoryForLong(freeBytes: number): boolean {
  return freeBytes >= FREE_BYTES_MIN;
}

function compressor({ level, isLong }: Required<PackingSettings>): zlib.ZstdCompress {
  const { ZSTD_c_compressionLevel, ZSTD_c_enableLongDistanceMatching, ZSTD_c_windowLog, ZSTD_e_flush } =
    zlib.constants;
  return zlib.createZstdCompress({
    chunkSize: PIECE_BYTES,
    // Make each frame complete, so that the receiver can unpack it before the next one comes.
    flush: ZSTD_e_flush,
    params: {
      [ZSTD_c_compressionLevel]: level,
      [ZSTD_c_windowLog]: isLong ? WINDOW_LOG.long : WINDOW_LOG.short,
      // Without this, zstd finds only a small part of what is repeated in a long window.
      [ZSTD_c_enableLongDistanceMatching]: isLong ? 1 : 0,
    },
  });
}

function decompressor(isLong: boolean): zlib.ZstdDecompress {
  const params = { [zlib.constants.ZSTD_d_windowLogMax]: isLong ? WINDOW_LOG.long : WINDOW_LOG.short };
  return zlib.createZstdDecompress({ chunkSize: PIECE_BYTES, params });
}

/** Passes bytes through a compressor or decompressor, and returns what comes out for them. */
class Through {
  readonly #zstd: zlib.ZstdCompress | zlib.ZstdDecompress;
  #out: Buffer[] = [];
  #outBytes = 0;
  #outBytesMax = 0;
  #failure: Error | undefined;
  /** Rejects when the stream is closed, also by an error. */
  readonly #closed = Promise.withResolvers<never>();

  constructor(zstd: zlib.ZstdCompress | zlib.ZstdDecompress) {
    this.#zstd = zstd;
    zstd.on("data", (piece: Buffer) => {
      this.#out.push(piece);
      this.#outBytes += piece.length;
      if (this.#outBytes > this.#outBytesMax)
        zstd.destroy(new Error("the decompressed data is longer than announced"));
    });
    zstd.on("error", (error) => {
      this.#failure ??= error;
    });
    zstd.on("end", () => {
      this.#failure ??= new Error("the compressed stream ended early");
    });
    zstd.on("close", () =>
      this.#closed.reject(this.#failure ?? new Error("the compressed stream was closed")),
    );
    this.#closed.promise.catch(() => undefined);
  }

  async take(bytes: Uint8Array, outBytesMax: number): Promise<Buffer> {
    this.#outBytesMax = outBytesMax;
    const written = new Promise<void>((resolve) => void this.#zstd.write(bytes, () => resolve()));
    await Promise.race([written, this.#closed.promise]);
    while (this.#zstd.readableLength > 0) await setImmediate();
    if (this.#failure !== undefined) throw this.#failure;
    const out = Buffer.concat(this.#out, this.#outBytes);
    this.#out = [];
    this.#outBytes = 0;
    return out;
  }

  close(): void {
    this.#zstd.destroy();
  }
}
