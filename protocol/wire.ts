/**
 * Frames on the wire (PROTOCOL.md §2.3). A channel carries whole frames (`node/transport/network.ts`), so frames have
 * no length field. All fixed fields are big-endian.
 *
 *    0       2       4               8 bytes
 *   +-------+-------+---------------+
 *   | type  | flags | checksum      |
 *   +-------+-------+---------------+
 *   | body (0 to FRAME_BODY_SIZE_MAX bytes) ...
 *
 *   type       the message, see the tables of `wire/`. A receiver refuses an unknown type, unless the type has
 *              OPTIONAL set: then it skips the frame.
 *   flags      CONTINUED: the next frame continues this message. Such a frame must be full, so that the size of a
 *              message bounds its number of frames. Frames of a message follow one another directly.
 *              SPARSE: the checksum covers only a part of the body.
 *   checksum   CRC-32 of type, flags and body; with SPARSE, of what `wire/sparse-sum.ts` takes of them
 *
 * Decoded messages are within the protocol's limits and refer only to blocks that the VM has. The state machines check
 * whether a message is allowed at this moment.
 */

import { badField } from "./bytes.ts";
import { assert, ProtocolError } from "./errors.ts";
import { FRAME_BODY_SIZE_MAX, MESSAGE_SIZE_MAX } from "./limits.ts";
import type { DestinationMessage, Message, SourceMessage } from "./messages.ts";
import { blockCountOf } from "./units.ts";
import { DESTINATION_BODIES } from "./wire/destination-bodies.ts";
import { FieldReader, FieldWriter, haveSizes, type VbdShape } from "./wire/fields.ts";
import type { MessageBodies, MessageBody, TypedMessage } from "./wire/message-body.ts";
import { SOURCE_BODIES } from "./wire/source-bodies.ts";
import { sampleOf } from "./wire/sparse-sum.ts";

export const FRAME_HEADER_SIZE = 8;

/** This bit is set in the numbers of message types that an older peer may skip. */
export const OPTIONAL = 0x8000;

export const CONTINUED = 0x0001;

/** Frame flag: the checksum covers only samples of the body. Allowed only for blocks and memory (`MessageBody.isBulk`). */
export const SPARSE = 0x0002;

/** Computes zlib's CRC-32. `seed` is the checksum of the preceding bytes, or 0. */
export type Crc32 = (bytes: Uint8Array, seed: number) => number;

/** A frame, as parts to be sent one after the other. The parts are views of the message, not copies. */
export type Frame = readonly Uint8Array[];

export type Codec = {
  /**
   * Encodes a message as one or more frames. Do not send another message between them. `isSparse`: the receiver has the
   * ability `sparse-sums`, so blocks and memory need no complete checksum.
   */
  encode(message: Message, options?: { isSparse: boolean }): readonly Frame[];
  /** Replaces the sparse checksum of an encoded frame by one over its whole body. Leaves other frames unchanged. */
  sumWholly(frame: Uint8Array): void;
  /** Returns a decoder for a channel on which the source of a migration sends. */
  decodeSource(): Decoder<SourceMessage>;
  /** Returns a decoder for a channel on which the destination of a migration sends. */
  decodeDestination(): Decoder<DestinationMessage>;
};

export function createCodec({ crc32 }: { crc32: Crc32 }): Codec {
  return {
    encode: (message, { isSparse } = { isSparse: false }) =>
      encodeMessage<Message>(message, { table: BODIES, isSparse, crc32 }),
    sumWholly: (frame) => sumWholly(frame, crc32),
    decodeSource: () => new Decoder<SourceMessage>(SOURCE_BODIES, crc32),
    decodeDestination: () => new Decoder<DestinationMessage>(DESTINATION_BODIES, crc32),
  };
}

const BODIES: MessageBodies<Message> = { ...SOURCE_BODIES, ...DESTINATION_BODIES };

/** Encodes a message as `Codec.encode` does. `table`: says how the protocol's messages are written. */
export function encodeMessage<M extends TypedMessage>(
  message: M,
  { table, isSparse, crc32 }: { table: MessageBodies<M>; isSparse: boolean; crc32: Crc32 },
): Frame[] {
  // Each message type has its own body in the table. The compiler cannot see that `message` and `body` belong
  // together.
  const body = table[message.type as M["type"]] as unknown as MessageBody<M>;
  const writer = new FieldWriter();
  const data = body.write(message, writer);
  const fields = writer.finish();
  const bodies = split(data === undefined ? [fields] : [fields, data]);
  assert(bodies.length === 1 || body.bitmapSets !== undefined, `${message.type} is larger than a frame`);
  const sumFlag = isSparse && body.isBulk ? SPARSE : 0;
  return bodies.map((parts, index) => {
    const flags = sumFlag | (index < bodies.length - 1 ? CONTINUED : 0);
    return [encodeHeader({ type: body.number, flags, parts, crc32 }), ...parts];
  });
}

/** Splits `parts`, without copying, so that each result fits into the body of a frame. Returns at least one body. */
function split(parts: readonly Uint8Array[]): Uint8Array[][] {
  const bodies: Uint8Array[][] = [[]];
  let room = FRAME_BODY_SIZE_MAX;
  for (const part of parts) {
    for (let offset = 0; offset < part.length; ) {
      if (room === 0) {
        bodies.push([]);
        room = FRAME_BODY_SIZE_MAX;
      }
      const piece = part.subarray(offset, offset + room);
      bodies.at(-1)!.push(piece);
      offset += piece.length;
      room -= piece.length;
    }
  }
  return bodies;
}

function encodeHeader({
  type,
  flags,
  parts,
  crc32,
}: {
  type: number;
  flags: number;
  parts: Frame;
  crc32: Crc32;
}) {
  const header = new Uint8Array(FRAME_HEADER_SIZE);
  const view = new DataView(header.buffer);
  view.setUint16(0, type);
  view.setUint16(2, flags);
  const isSparse = (flags & SPARSE) !== 0;
  view.setUint32(4, checksumOf(header, parts, { isSparse, crc32 }));
  return header;
}

function checksumOf(
  header: Uint8Array,
  parts: Frame,
  { isSparse, crc32 }: { isSparse: boolean; crc32: Crc32 },
): number {
  const head = header.subarray(0, 4);
  if (isSparse) return crc32(sampleOf(head, parts), 0);
  return parts.reduce((checksum, part) => crc32(part, checksum), crc32(head, 0));
}

function sumWholly(frame: Uint8Array, crc32: Crc32): void {
  const view = new DataView(frame.buffer, frame.byteOffset, FRAME_HEADER_SIZE);
  const flags = view.getUint16(2);
  if ((flags & SPARSE) === 0) return;
  view.setUint16(2, flags & ~SPARSE);
  view.setUint32(4, checksumOf(frame, [frame.subarray(FRAME_HEADER_SIZE)], { isSparse: false, crc32 }));
}

/** Decodes the messages that arrive on one channel. After a ProtocolError, the channel must not be used any more. */
export class Decoder<M extends TypedMessage> {
  readonly #bodies: ReadonlyMap<number, readonly [type: string, MessageBody<M>]>;
  readonly #crc32: Crc32;
  #vbds: readonly VbdShape[] | undefined;
  /** Size limit for one set of bitmaps (one per disk), in memory and on the wire. */
  #bitmapsSizeMax = 0;
  /** The frames that have arrived of a message that is not complete yet. */
  #pieces: Uint8Array[] = [];
  #pieceType = 0;

  constructor(bodies: MessageBodies<M>, crc32: Crc32) {
    const entries = Object.entries<MessageBody<M>>(bodies);
    this.#bodies = new Map(entries.map(([type, body]) => [body.number, [type, body]]));
    this.#crc32 = crc32;
  }

  /**
   * Sets the sizes of the VM's disks. Call this once `begin` was accepted or sent. Before that, messages about blocks
   * are refused; afterwards, a `begin` with other sizes is refused.
   */
  setVbds(sizesBytes: readonly number[]): void {
    const known =
      this.#vbds ?? sizesBytes.map((sizeBytes) => ({ sizeBytes, blockCount: blockCountOf(sizeBytes) }));
    assert(haveSizes(known, sizesBytes), "the disks of a session are fixed");
    this.#vbds = known;
    // For each disk, a bitmap needs at most one bit per block, and some room for its tables. The limit is the sum for
    // all disks.
    this.#bitmapsSizeMax = known.reduce(
      (sum, { blockCount }) => sum + Math.ceil(blockCount / 8 + blockCount / 1024) + 4096,
      0,
    );
  }

  /**
   * Returns the message that this frame completes; undefined if more frames of it follow, or if it may be skipped.
   * Long fields of the message are views of the frame. Throws ProtocolError if the frame is not valid.
   */
  decode(frame: Uint8Array): M | undefined {
    const { type, flags, body } = this.#open(frame);
    const known = this.#bodies.get(type);
    if (this.#pieces.length > 0 && type !== this.#pieceType) {
      throw badField("type", "a new message began before the last one was complete");
    }
    if (known === undefined) {
      if ((type & OPTIONAL) !== 0) return undefined;
      throw new ProtocolError({ code: "PROTOCOL_UNKNOWN_MESSAGE", type });
    }
    const [name, codec] = known;
    const knownFlags = codec.isBulk ? CONTINUED | SPARSE : CONTINUED;
    if ((flags & ~knownFlags) !== 0) throw badField("flags", "the frame has unknown flags");
    const isWhole = (flags & CONTINUED) === 0;
    this.#limit(name, codec, { sizeBytes: body.length, isWhole });
    if (!isWhole) {
      this.#pieces.push(body);
      this.#pieceType = type;
      return undefined;
    }
    const whole = this.#pieces.length === 0 ? body : concatenated([...this.#pieces, body]);
    this.#pieces = [];
    const reader = new FieldReader(name, whole, { vbds: this.#vbds, bitmapBytesMax: this.#sizeMax(codec) });
    const message = codec.read(reader);
    reader.end();
    return message;
  }

  #open(frame: Uint8Array): { type: number; flags: number; body: Uint8Array } {
    if (frame.length < FRAME_HEADER_SIZE) {
      const neededBytes = FRAME_HEADER_SIZE;
      throw new ProtocolError({ code: "PROTOCOL_FRAME_TRUNCATED", sizeBytes: frame.length, neededBytes });
    }
    const view = new DataView(frame.buffer, frame.byteOffset, frame.length);
    const [type, flags] = [view.getUint16(0), view.getUint16(2)];
    const [name, codec] = this.#bodies.get(type) ?? [];
    const limitBytes = FRAME_HEADER_SIZE + FRAME_BODY_SIZE_MAX;
    if (frame.length > limitBytes) throw tooLarge(frame.length, limitBytes);
    // Do not use `subarray`: it would return the transport's own kind of array (such as Buffer), but messages have
    // plain ones.
    const body = new Uint8Array(
      frame.buffer,
      frame.byteOffset + FRAME_HEADER_SIZE,
      frame.length - FRAME_HEADER_SIZE,
    );
    const isSparse = (flags & SPARSE) !== 0 && codec?.isBulk === true;
    if (view.getUint32(4) !== checksumOf(frame, [body], { isSparse, crc32: this.#crc32 })) {
      const message = name ?? `type ${type}`;
      throw new ProtocolError({ code: "PROTOCOL_BAD_CHECKSUM", message });
    }
    return { type, flags, body };
  }

  /** Refuses a frame that makes the message too large, or a continued frame that is not full. */
  #limit(
    name: string,
    codec: MessageBody<M>,
    { sizeBytes, isWhole }: { sizeBytes: number; isWhole: boolean },
  ): void {
    if (!isWhole) {
      const maySplit = codec.bitmapSets !== undefined && this.#vbds !== undefined;
      if (!maySplit) throw badField("flags", `the message ${name} may not be split into frames here`);
      if (sizeBytes !== FRAME_BODY_SIZE_MAX)
        throw badField("flags", "a frame that is not the last of its message is too short");
    }
    const totalBytes = this.#pieces.length * FRAME_BODY_SIZE_MAX + sizeBytes;
    const limitBytes = this.#sizeMax(codec);
    if (totalBytes > limitBytes) throw tooLarge(totalBytes, limitBytes);
  }

  /**
   * Largest size of a message on the wire, and of its bitmaps in memory. Grows with the disks, because `prepare` and
   * `resumed` must be able to describe any set of their blocks.
   */
  #sizeMax({ bitmapSets = 0 }: MessageBody<M>): number {
    return MESSAGE_SIZE_MAX + bitmapSets * this.#bitmapsSizeMax;
  }
}

function concatenated(pieces: readonly Uint8Array[]): Uint8Array {
  const whole = new Uint8Array(pieces.reduce((sum, piece) => sum + piece.length, 0));
  let offset = 0;
  for (const piece of pieces) {
    whole.set(piece, offset);
    offset += piece.length;
  }
  return whole;
}

function tooLarge(sizeBytes: number, limitBytes: number): ProtocolError {
  return new ProtocolError({ code: "PROTOCOL_FRAME_TOO_LARGE", sizeBytes, limitBytes });
}
