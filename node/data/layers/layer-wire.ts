/**
 * The frames with which layers travel (PROTOCOL.md §10.8).
 *
 *     sender                                   receiver
 *       offer, the VM's settings   ──────▶
 *                                  ◀──────     lacks      how much will come
 *                                  ◀──────     want       a layer, from an offset        ┐ for each layer
 *       piece, piece, …            ──────▶                                               ┘ that it lacks
 *                                  ◀──────     compare    digests of a similar file      ┐ in place of `want`,
 *       which differ, piece, …     ──────▶                                               ┘ for each 64 MiB
 *                                  ◀──────     done, or refuse at any time
 */

import { z } from "zod";
import { badField } from "../../../protocol/bytes.ts";
import { LAYERS_MAX } from "../../../protocol/layers.ts";
import { NAME_LENGTH_MAX, VBD_SIZE_BYTES_MAX, VBDS_MAX } from "../../../protocol/limits.ts";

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
  /** Set if the sender answers `compare`. */
  compares: z.boolean().optional(),
  /** Set if a migration follows, so that the receiver can refuse it before any layer is sent. */
  migration: z.object({ generation: Bytes, bytesNeeded: Bytes, isOff: z.boolean() }).optional(),
});
export type Offer = z.infer<typeof Offer>;

export const Answer = z.discriminatedUnion("type", [
  z.object({ type: z.literal("lacks"), bytes: Bytes }),
  z.object({ type: z.literal("want"), sha256: Sha256, offset: Bytes }),
  z.object({ type: z.literal("compare"), sha256: Sha256, offset: Bytes, digests: z.base64() }),
  z.object({ type: z.literal("done") }),
  z.object({ type: z.literal("refuse"), code: z.string().max(64), reason: z.string() }),
]);
export type Answer = z.infer<typeof Answer>;

/** The request of layer-fetch.ts. */
export const Fetch = z.object({ domain: z.string().max(64), sha256: Sha256, offset: Bytes });
export type Fetch = z.infer<typeof Fetch>;

export function encodeJson(message: Offer | Answer | Fetch): Uint8Array {
  return Buffer.from(JSON.stringify(message));
}

/** Throws a ProtocolError if the frame is not such a message. */
export function decodeJson<Message>(schema: z.ZodType<Message>, frame: Uint8Array): Message {
  try {
    return schema.parse(JSON.parse(Buffer.from(frame).toString()));
  } catch {
    throw badField("layers", "the message is not part of the protocol for base images");
  }
}
