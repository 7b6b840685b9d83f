/** Encodes and decodes the replication messages of `messages.ts`. */

import { DESTINATION_BODIES } from "../wire/destination-bodies.ts";
import type { MessageBodies } from "../wire/message-body.ts";
import { readPoint, writePoint } from "../wire/point-fields.ts";
import { SOURCE_BODIES } from "../wire/source-bodies.ts";
import { type Crc32, Decoder, encodeMessage, type Frame } from "../wire.ts";
import { HOLE_BLOCKS_MAX, type PointKeeperMessage, type PointSenderMessage } from "./messages.ts";

const HOLE_LIMITS = { runsMax: 1, blocksMax: HOLE_BLOCKS_MAX };

const SENDER_BODIES: MessageBodies<PointSenderMessage> = {
  begin: SOURCE_BODIES.begin,
  "ask-hashes": SOURCE_BODIES["ask-hashes"],
  blocks: SOURCE_BODIES.blocks,
  packed: SOURCE_BODIES.packed,
  schedules: SOURCE_BODIES.schedules,
  choices: SOURCE_BODIES.choices,
  exported: SOURCE_BODIES.exported,
  point: { number: 0x0201, write: writePoint, read: (from) => ({ type: "point", ...readPoint(from) }) },
  frozen: { number: 0x8202, write: () => undefined, read: () => ({ type: "frozen" }) },
  "set-back": {
    number: 0x8204,
    write({ generation, number }, to) {
      to.integer(generation);
      to.integer(number);
      return undefined;
    },
    read: (from) => ({
      type: "set-back",
      generation: from.integer("generation"),
      number: from.integer("number"),
    }),
  },
  hole: {
    number: 0x0203,
    write({ ticket, vbd, run }, to) {
      to.integer(ticket);
      to.integer(vbd);
      to.runs([run], HOLE_LIMITS);
      return undefined;
    },
    read(from) {
      const ticket = from.integer("ticket");
      const { index: vbd, shape } = from.vbd();
      const [run] = from.runs("run", shape, HOLE_LIMITS);
      if (run === undefined) throw from.wrong("run", "the message lists no blocks");
      return { type: "hole", ticket, vbd, run };
    },
  },
};

const KEEPER_BODIES: MessageBodies<PointKeeperMessage> = {
  accept: DESTINATION_BODIES.accept,
  abilities: DESTINATION_BODIES.abilities,
  refuse: DESTINATION_BODIES.refuse,
  hashes: DESTINATION_BODIES.hashes,
  stored: DESTINATION_BODIES.stored,
  "stored-batch": DESTINATION_BODIES["stored-batch"],
  failed: DESTINATION_BODIES.failed,
  whole: { number: 0x0301, write: () => undefined, read: () => ({ type: "whole" }) },
  "own-blocks": {
    number: 0x8302,
    bitmapSets: 1,
    write({ since, isTight, blocks }, to) {
      writePoint(since, to);
      to.integer(isTight ? 1 : 0);
      to.bitmaps(blocks);
      return undefined;
    },
    read: (from) => ({
      type: "own-blocks",
      since: readPoint(from),
      isTight: from.integer("isTight", { min: 0, max: 1 }) === 1,
      blocks: from.bitmaps("blocks"),
    }),
  },
};

export type PointCodec = {
  /** `isSparse`: see `Codec.encode`. */
  encode(message: PointSenderMessage | PointKeeperMessage, isSparse?: boolean): readonly Frame[];
  /** Returns a decoder for a channel on which the VM's host sends. */
  decodeSender(): Decoder<PointSenderMessage>;
  /** Returns a decoder for a channel on which the replica's host sends. */
  decodeKeeper(): Decoder<PointKeeperMessage>;
};

export function createPointCodec({ crc32 }: { crc32: Crc32 }): PointCodec {
  const table = { ...SENDER_BODIES, ...KEEPER_BODIES };
  return {
    encode: (message, isSparse = false) =>
      encodeMessage<PointSenderMessage | PointKeeperMessage>(message, { table, isSparse, crc32 }),
    decodeSender: () => new Decoder<PointSenderMessage>(SENDER_BODIES, crc32),
    decodeKeeper: () => new Decoder<PointKeeperMessage>(KEEPER_BODIES, crc32),
  };
}
