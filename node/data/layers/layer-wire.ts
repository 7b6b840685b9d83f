/**
 * The frames with which layers travel (PROTOCOL.md §10.8).
 *
 *     sender                                   receiver
 *       offer, the VM's settings   ──────▶
 *                                  ◀──────     lacks      how much will come
 *                                  ◀──────     want       a layer, from an offset        ┐ for each layer
 *       piece, piece, …            ──────▶                                               ┘ that it lacks
 *                                  ◀──────     done, or refuse at any time
 */

import { z } from "zod";
import { badField } from "../../../protocol/bytes.ts";
import { LAYERS_MAX } from "../../../protocol/layers.ts";
import { NAME_LENGTH_MAX, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../../protocol/limits.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { PIECE_BYTES } from "../domains/layers/layer-file.ts";
import { isCompressible, pack, unpack } from "../transfer/packing/zstd.ts";

const Name = z.string().max(NAME_LENGTH_MAX);
const Bytes = z.int().min(0);
const Sha256 = z.string().length(64);

/** Fields that a later version adds are ignored, in both directions. */
export const Offer = z.object({
  /** The VM without its settings, which fill a frame of their own. */
  domain: z.object({
    id: z.string().max(64),
    name: Name,
    hypervisor: Name,
    memoryBytes: Bytes,
    vbds: z.array(z.object({ name: Name, sizeBytes: Bytes.max(VBD_SIZE_BYTES_MAX) })).max(VBDS_MAX),
  }),
  /** The space that each layer takes at the sender, without its holes. */
  spaces: z.array(z.object({ sha256: Sha256, bytes: Bytes })).max(LAYERS_MAX),
  /** Set if a migration follows. The receiver then refuses now if it would refuse that. */
  migration: z.object({ generation: Bytes, bytesNeeded: Bytes, isOff: z.boolean() }).optional(),
});
export type Offer = z.infer<typeof Offer>;

export const Answer = z.discriminatedUnion("type", [
  z.object({ type: z.literal("lacks"), bytes: Bytes }),
  z.object({ type: z.literal("want"), sha256: Sha256, offset: Bytes }),
  z.object({ type: z.literal("done") }),
  z.object({ type: z.literal("refuse"), code: z.string().max(64), reason: z.string() }),
]);
export type Answer = z.infer<typeof Answer>;

export function encodeJson(message: Offer | Answer): Uint8Array {
  return Buffer.from(JSON.stringify(message));
}

/** Throws a ProtocolError if the frame is not such a message. */
export function decodeJson<Message>(schema: z.ZodType<Message>, frame: Uint8Array): Message {
  try {
    return schema.parse(JSON.parse(Buffer.from(frame).toString()));
  } catch {
    throw badField("layers", "not a message of this protocol");
  }
}

/** A piece begins with one of these bytes, and with its length before compression as a big-endian 32-bit number. */
const KIND = { plain: 0, zstd: 1, zeroes: 2 } as const;
const PIECE_HEADER_BYTES = 5;

/** Returns the frame for the next bytes of a layer. `level` is zstd's. */
export async function encodePiece(bytes: Buffer, level: number): Promise<Uint8Array[]> {
  const header = Buffer.alloc(PIECE_HEADER_BYTES);
  header.writeUInt32BE(bytes.length, 1);
  if (isZero(bytes)) return [header.fill(KIND.zeroes, 0, 1)];
  const packed = isCompressible(bytes) ? (await pack(bytes, level)).data : undefined;
  return [header.fill(packed === undefined ? KIND.plain : KIND.zstd, 0, 1), packed ?? bytes];
}

/** `isHole`: the bytes are zeroes, and take no space. Throws a ProtocolError. */
export async function decodePiece(frame: Uint8Array): Promise<{ bytes: Uint8Array; isHole: boolean }> {
  const whole = Buffer.from(frame.buffer, frame.byteOffset, frame.length);
  const sizeBytes = whole.length < PIECE_HEADER_BYTES ? 0 : whole.readUInt32BE(1);
  if (sizeBytes === 0 || sizeBytes > PIECE_BYTES) throw badField("piece.length", `${sizeBytes} bytes`);
  const data = whole.subarray(PIECE_HEADER_BYTES);
  if (whole[0] === KIND.zeroes) return { bytes: Buffer.alloc(sizeBytes), isHole: true };
  if (whole[0] === KIND.zstd)
    return { bytes: await unpack({ type: "packed", sizeBytes, data }), isHole: false };
  if (whole[0] !== KIND.plain || data.length !== sizeBytes)
    throw badField("piece", "not what its header says");
  return { bytes: data, isHole: false };
}
