/** How the messages of a destination are written and read, in the order of `messages.ts`. */

import { assert } from "../errors.ts";
import {
  BLOCKS_PER_MESSAGE_MAX,
  DIGEST_SIZE_BYTES,
  DIGESTS_PER_MESSAGE_MAX,
  STORED_TICKETS_MAX,
} from "../limits.ts";
import type { CopyAtDestination, DestinationMessage } from "../messages.ts";
import type { FieldReader, FieldWriter } from "./fields.ts";
import { PAGE_TAGS_BODY } from "./kept-memory-bodies.ts";
import type { MessageBodies } from "./message-body.ts";
import { FIELD, plainBody } from "./plain-body.ts";
import { POINTS_LOST_BODY, readPoint, writePoint } from "./point-fields.ts";
import {
  CODE_LENGTH_MAX,
  digestCountOf,
  GENERATION,
  HASH_LEVEL,
  ID_LENGTH_MAX,
  readPerVbd,
  readVersion,
  writePerVbd,
} from "./shared-fields.ts";

/**
 * One `pull` may request at most this many blocks of 4 KiB. This is sixteen times the largest request of an NBD
 * client (32 MiB).
 */
const PULL_LIMITS = { runsMax: 131_072, blocksMax: 131_072 } as const;

/** The `lacking` message lists indexes into an `offer`. They are encoded like the blocks of a disk of this shape. */
const PLACES = { sizeBytes: 0, blockCount: BLOCKS_PER_MESSAGE_MAX };
const PLACES_LIMITS = { runsMax: BLOCKS_PER_MESSAGE_MAX, blocksMax: BLOCKS_PER_MESSAGE_MAX };

/** One message names at most this many abilities (optional parts of the protocol). */
const ABILITIES_MAX = 64;

const COPY_KIND = { none: 1, replica: 2, unknown: 3 } as const satisfies Record<
  CopyAtDestination["kind"],
  number
>;

export const DESTINATION_BODIES: MessageBodies<DestinationMessage> = {
  accept: {
    number: 0x0101,
    write({ version, session, copies, memoryTaken }, to) {
      to.integer(version);
      to.name(session, ID_LENGTH_MAX);
      writePerVbd(to, copies, (copy) => writeCopy(copy, to));
      to.integer(memoryTaken);
      return undefined;
    },
    read(from) {
      const version = readVersion(from);
      const session = from.name("session", ID_LENGTH_MAX);
      const copies = readPerVbd(from, "copies", () => readCopy(from));
      return { type: "accept", version, session, copies, memoryTaken: from.integer("memoryTaken") };
    },
  },
  abilities: {
    number: 0x810e,
    write({ names }, to) {
      assert(names.length <= ABILITIES_MAX, "too many abilities");
      to.integer(names.length);
      for (const name of names) to.name(name, CODE_LENGTH_MAX);
      return undefined;
    },
    read(from) {
      const count = from.integer("names", { min: 0, max: ABILITIES_MAX });
      return {
        type: "abilities",
        names: Array.from({ length: count }, () => from.name("names", CODE_LENGTH_MAX)),
      };
    },
  },
  "stored-batch": {
    number: 0x0150,
    write({ tickets }, to) {
      to.integer(tickets.length);
      for (const ticket of tickets) to.integer(ticket);
      return undefined;
    },
    read(from) {
      const length = from.integer("tickets", { min: 1, max: STORED_TICKETS_MAX });
      return { type: "stored-batch", tickets: Array.from({ length }, () => from.integer("tickets")) };
    },
  },
  "copy-point": {
    number: 0x8112,
    write: writePoint,
    read: (from) => ({ type: "copy-point", ...readPoint(from) }),
  },
  "points-lost": POINTS_LOST_BODY,
  damaged: {
    number: 0x8113,
    write: writeWanted,
    read: (from) => ({ type: "damaged", ...readWanted(from) }),
  },
  refuse: plainBody("refuse", 0x0102, { code: FIELD.code, reason: FIELD.text }),
  hashes: {
    number: 0x0103,
    write({ vbd, level, start, digests }, to) {
      assert(digests.length <= DIGESTS_PER_MESSAGE_MAX * DIGEST_SIZE_BYTES, "too many digests");
      to.integer(vbd);
      to.member(level, HASH_LEVEL);
      to.integer(start);
      return digests;
    },
    read(from) {
      const { index: vbd, shape } = from.vbd();
      const level = from.member("level", HASH_LEVEL);
      const start = from.integer("start");
      const digests = from.rest("digests", {
        min: DIGEST_SIZE_BYTES,
        max: DIGESTS_PER_MESSAGE_MAX * DIGEST_SIZE_BYTES,
      });
      const count = digests.length / DIGEST_SIZE_BYTES;
      if (!Number.isInteger(count)) throw from.wrong("digests", "the length is not a whole number of hashes");
      if (start + count > digestCountOf(shape, level))
        throw from.wrong("digests", "the hashes reach beyond the end of the disk");
      return { type: "hashes", vbd, level, start, digests };
    },
  },
  stored: plainBody("stored", 0x0104, { ticket: FIELD.integer }),
  lacking: {
    number: 0x010f,
    write({ ticket, places }, to) {
      to.integer(ticket);
      to.runs(places, PLACES_LIMITS);
      return undefined;
    },
    read(from) {
      const ticket = from.integer("ticket");
      const places = from.runs("places", PLACES, PLACES_LIMITS);
      if (places.length === 0) throw from.wrong("places", "none");
      return { type: "lacking", ticket, places };
    },
  },
  "memory-ready": plainBody("memory-ready", 0x0105, { attempt: FIELD.integer }),
  "memory-taken": plainBody("memory-taken", 0x0106, { offset: FIELD.integer }),
  "page-tags": PAGE_TAGS_BODY,
  "lacking-pages": plainBody("lacking-pages", 0x0111, { attempt: FIELD.integer, offset: FIELD.integer }),
  prepared: plainBody("prepared", 0x0107, {}),
  resumed: {
    number: 0x0108,
    bitmapSets: 1,
    write({ missing }, to) {
      to.bitmaps(missing);
      return undefined;
    },
    read: (from) => ({ type: "resumed", missing: from.bitmaps("missing") }),
  },
  pull: {
    number: 0x0109,
    write: writeWanted,
    read: (from) => ({ type: "pull", ...readWanted(from) }),
  },
  synchronised: {
    number: 0x010a,
    write({ counts }, to) {
      to.integer(counts.pushed);
      to.integer(counts.pulled);
      to.integer(counts.superseded);
      to.integer(counts.late);
      return undefined;
    },
    read(from) {
      const counts = {
        pushed: from.integer("counts.pushed"),
        pulled: from.integer("counts.pulled"),
        superseded: from.integer("counts.superseded"),
        late: from.integer("counts.late"),
      };
      return { type: "synchronised", counts };
    },
  },
  failed: plainBody("failed", 0x010b, { code: FIELD.code, reason: FIELD.text }),
  aborted: plainBody("aborted", 0x010c, { migration: FIELD.id }),
  "held-up": plainBody("held-up", 0x810d, { reason: FIELD.text }),
  "guest-lost": plainBody("guest-lost", 0x8121, { reason: FIELD.text }),
};

function writeCopy(copy: CopyAtDestination, to: FieldWriter): void {
  to.member(copy.kind, COPY_KIND);
  if (copy.kind === "replica") to.integer(copy.generation);
  if (copy.kind === "unknown") to.text(copy.reason);
}

function readCopy(from: FieldReader): CopyAtDestination {
  const kind = from.member("copies", COPY_KIND);
  if (kind === "replica") return { kind, generation: from.integer("copies.generation", GENERATION) };
  if (kind === "unknown") return { kind, reason: from.text("copies.reason") };
  return { kind };
}

type Wanted = Omit<Extract<DestinationMessage, { type: "pull" }>, "type">;

function writeWanted({ vbd, runs }: Wanted, to: FieldWriter): undefined {
  to.integer(vbd);
  to.runs(runs, PULL_LIMITS);
}

function readWanted(from: FieldReader): Wanted {
  const { index: vbd, shape } = from.vbd();
  return { vbd, runs: from.runs("runs", shape, PULL_LIMITS) };
}
