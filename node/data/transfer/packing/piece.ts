/** The frame for a piece of a layer or of a restored disk: plain, compressed, or only zeroes (PROTOCOL.md §10.8). */

import { badField } from "../../../../protocol/bytes.ts";
import { isZero } from "../../../../storage/blocks/digests.ts";
import { isCompressible, pack, unpack } from "./zstd.ts";

export const PIECE_BYTES_MAX = 1 << 20;
/** A piece begins with one of these bytes, and with its length before compression as a big-endian 32-bit number. */
const KIND = { plain: 0, zstd: 1, zeroes: 2 } as const;
const PIECE_HEADER_BYTES = 5;

/** Returns the frame for these bytes. `level` is zstd's; without one, nothing is compressed. */
export async function encodePiece(bytes: Buffer, level: number | undefined): Promise<Uint8Array[]> {
  const header = Buffer.alloc(PIECE_HEADER_BYTES);
  header.writeUInt32BE(bytes.length, 1);
  if (isZero(bytes)) return [header.fill(KIND.zeroes, 0, 1)];
  const packed = level !== undefined && isCompressible(bytes) ? await pack(bytes, level) : undefined;
  return [header.fill(packed === undefined ? KIND.plain : KIND.zstd, 0, 1), packed ?? bytes];
}

/** Decodes a frame of `encodePiece`. `isHole`: the bytes are zeroes, and take no space. Throws a ProtocolError. */
export async function decodePiece(frame: Uint8Array): Promise<{ bytes: Uint8Array; isHole: boolean }> {
  const whole = Buffer.from(frame.buffer, frame.byteOffset, frame.length);
  const sizeBytes = whole.length < PIECE_HEADER_BYTES ? 0 : whole.readUInt32BE(1);
  if (sizeBytes === 0 || sizeBytes > PIECE_BYTES_MAX)
    throw badField("piece.length", `${sizeBytes} bytes is not a valid length`);
  const data = whole.subarray(PIECE_HEADER_BYTES);
  if (whole[0] === KIND.zeroes) return { bytes: Buffer.alloc(sizeBytes), isHole: true };
  if (whole[0] === KIND.zstd)
    return { bytes: await unpack({ type: "packed", sizeBytes, data }), isHole: false };
  if (whole[0] !== KIND.plain || data.length !== sizeBytes)
    throw badField("piece", "the data does not match its header");
  return { bytes: data, isHole: false };
}
