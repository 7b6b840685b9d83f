/** How the messages of a source are written and read, in the order of `messages.ts`. */

import { assert } from "../errors.ts";
import { type GenerationLogEntry, isGenerationLog } from "../generation-log.ts";
import {
  BLOCKS_PER_MESSAGE_MAX,
  DIGEST_SIZE_BYTES,
  DIGESTS_PER_MESSAGE_MAX,
  FRAME_BODY_SIZE_MAX,
  LONG_CHUNK_SIZE_MAX,
  NAME_LENGTH_MAX,
  VBD_SIZE_BYTES_MAX,
  VBDS_MAX,
} from "../limits.ts";
import type {
  BlocksPurpose,
  DomainDescription,
  SourceMessage,
  SyncMethod,
  VbdDescription,
} from "../messages.ts";
import { type BlockRun, byteRangeOf } from "../units.ts";
import { blocksOf, type FieldReader, type FieldWriter, haveSizes, type VbdShape } from "./fields.ts";
import {
  ASK_TAGS_BODY,
  MEMORY_KEPT_BODY,
  MEMORY_KEYS_BODY,
  MEMORY_REACHED_BODY,
} from "./kept-memory-bodies.ts";
import { MEMORY_CHANGES_BODY } from "./memory-changes-body.ts";
import type { MessageBodies } from "./message-body.ts";
import { FIELD, plainBody } from "./plain-body.ts";
import { CHOICES_BODY, LACKS_BODY, readSchedules, writeSchedules } from "./point-fields.ts";
import {
  digestCountOf,
  GENERATION,
  HASH_LEVEL,
  ID_LENGTH_MAX,
  readPerVbd,
  readVersion,
  writePerVbd,
} from "./shared-fields.ts";

/** The largest configuration of a VM in bytes. The hypervisor adapter writes and reads it. */
const CONFIG_SIZE_MAX = 1 << 20;

/** The longest name of a hypervisor adapter, in characters. */
const HYPERVISOR_LENGTH_MAX = 64;

/**
 * The log of which blocks were written in which generation (the VM's time on one host) has at most this many entries.
 * It has about one entry per replica, because other entries are merged.
 */
const LOG_ENTRIES_MAX = 1024;

/** At most this many hosts may keep a replica (a complete older copy) of one VM. */
export const REPLICAS_MAX = 1024;

const RUNS_LIMITS = { runsMax: BLOCKS_PER_MESSAGE_MAX, blocksMax: BLOCKS_PER_MESSAGE_MAX };
const BLOCKS_PURPOSE = { precopy: 1, push: 2, pull: 3 } as const satisfies Record<BlocksPurpose, number>;

const RUNG = { bitmaps: 1, hashes: 2, allocated: 3, everything: 4 } as const satisfies Record<
  SyncMethod,
  number
>;

export const SOURCE_BODIES: MessageBodies<SourceMessage> = {
  begin: {
    number: 0x0001,
    write({ version, migration, generation, domain, dataBytes }, to) {
      to.integer(version);
      to.name(migration, ID_LENGTH_MAX);
      to.integer(generation);
      writeDomain(domain, to);
      to.integer(dataBytes);
      return undefined;
    },
    read(from) {
      const version = readVersion(from);
      const migration = from.name("migration", ID_LENGTH_MAX);
      const generation = from.integer("generation", GENERATION);
      const domain = readDomain(from);
      return { type: "begin", version, migration, generation, domain, dataBytes: from.integer("dataBytes") };
    },
  },
  ladder: {
    number: 0x0002,
    write({ choices }, to) {
      writePerVbd(to, choices, ({ rung, reason }) => {
        to.member(rung, RUNG);
        to.text(reason);
      });
      return undefined;
    },
    read(from) {
      const choices = readPerVbd(from, "choices", () => {
        return { rung: from.member("rung", RUNG), reason: from.text("reason") };
      });
      return { type: "ladder", choices };
    },
  },
  "ask-hashes": {
    number: 0x0003,
    write({ vbd, level, start, count }, to) {
      to.integer(vbd);
      to.member(level, HASH_LEVEL);
      to.integer(start);
      to.integer(count);
      return undefined;
    },
    read(from) {
      const { index: vbd, shape } = from.vbd();
      const level = from.member("level", HASH_LEVEL);
      const start = from.integer("start");
      const count = from.integer("count", { min: 1, max: DIGESTS_PER_MESSAGE_MAX });
      if (start + count > digestCountOf(shape, level))
        throw from.wrong("count", "the hashes reach beyond the end of the disk");
      return { type: "ask-hashes", vbd, level, start, count };
    },
  },
  blocks: {
    number: 0x0004,
    isBulk: true,
    write({ data, ...head }, to) {
      writeBlocksHead(head, to);
      return data;
    },
    read: readBlocks,
  },
  "memory-begin": plainBody("memory-begin", 0x0005, { attempt: FIELD.integer }),
  "memory-open": plainBody("memory-open", 0x0006, {
    migration: FIELD.id,
    attempt: FIELD.integer,
    offset: FIELD.integer,
  }),
  memory: {
    number: 0x0007,
    isBulk: true,
    write({ offset, data }, to) {
      assert(data.length <= LONG_CHUNK_SIZE_MAX, "a chunk of memory over its limit");
      to.integer(offset);
      return data;
    },
    read: readMemory,
  },
  log: {
    number: 0x0008,
    bitmapSets: 8,
    write({ entries, replicas }, to) {
      assert(entries.length <= LOG_ENTRIES_MAX && replicas.length <= REPLICAS_MAX, "a log over its limits");
      to.integer(entries.length);
      for (const { first, last, written } of entries) {
        to.integer(first);
        to.integer(last);
        to.bitmaps(written);
      }
      to.integer(replicas.length);
      for (const { host, generation } of replicas) {
        to.name(host, ID_LENGTH_MAX);
        to.integer(generation);
      }
      return undefined;
    },
    read: readLog,
  },
  prepare: {
    number: 0x0009,
    bitmapSets: 2,
    write({ attempt, written, missing }, to) {
      to.integer(attempt);
      to.bitmaps(written);
      to.bitmaps(missing);
      return undefined;
    },
    read(from) {
      const attempt = from.integer("attempt");
      const written = from.bitmaps("written");
      return { type: "prepare", attempt, written, missing: from.bitmaps("missing") };
    },
  },
  "memory-ended": plainBody("memory-ended", 0x000d, { attempt: FIELD.integer, memoryBytes: FIELD.integer }),
  handover: plainBody("handover", 0x000a, { migration: FIELD.id, generation: FIELD.generation }),
  abort: plainBody("abort", 0x000b, { migration: FIELD.id, reason: FIELD.text }),
  finished: plainBody("finished", 0x000c, { migration: FIELD.id }),
  packed: {
    number: 0x000e,
    isBulk: true,
    write({ sizeBytes, data }, to) {
      assert(sizeBytes <= FRAME_BODY_SIZE_MAX && data.length > 0, "a frame too large to be packed");
      to.integer(sizeBytes);
      return data;
    },
    read(from) {
      const sizeBytes = from.integer("sizeBytes", { min: 1, max: FRAME_BODY_SIZE_MAX });
      return { type: "packed", sizeBytes, data: from.rest("data", { min: 1, max: sizeBytes }) };
    },
  },
  "packed-next": {
    number: 0x0012,
    write({ isFirst, sizeBytes, data }, to) {
      assert(sizeBytes <= FRAME_BODY_SIZE_MAX && data.length > 0, "a frame too large to be packed");
      to.integer(isFirst ? 1 : 0);
      to.integer(sizeBytes);
      return data;
    },
    read(from) {
      const isFirst = from.integer("isFirst", { min: 0, max: 1 }) === 1;
      const sizeBytes = from.integer("sizeBytes", { min: 1, max: FRAME_BODY_SIZE_MAX });
      // Incompressible data grows a little in a zstd stream.
      const data = from.rest("data", { min: 1, max: packedSizeMax(sizeBytes) });
      return { type: "packed-next", isFirst, sizeBytes, data };
    },
  },
  offer: {
    number: 0x000f,
    write({ ticket, purpose, vbd, runs, zeroes, digests }, to) {
      assert(
        digests.length === blocksOf(runs) * DIGEST_SIZE_BYTES,
        "an offer with other digests than blocks",
      );
      writeBlocksHead({ ticket, purpose, vbd, runs, zeroes }, to);
      return digests;
    },
    read(from) {
      const { shape: _shape, ...head } = readBlocksHead(from);
      const length = blocksOf(head.runs) * DIGEST_SIZE_BYTES;
      if (length === 0) throw from.wrong("runs", "the message lists no blocks");
      return { type: "offer", ...head, digests: from.rest("digests", { min: length, max: length }) };
    },
  },
  schedules: {
    number: 0x8013,
    write({ domain, generation, schedules }, to) {
      to.name(domain, ID_LENGTH_MAX);
      to.integer(generation);
      return writeSchedules(schedules, to);
    },
    read: (from) => ({
      type: "schedules",
      domain: from.name("domain", ID_LENGTH_MAX),
      generation: from.integer("generation", GENERATION),
      schedules: readSchedules(from),
    }),
  },
  choices: CHOICES_BODY,
  exported: plainBody("exported", 0x8022, {}),
  lacks: LACKS_BODY,
  "guest-state": plainBody("guest-state", 0x8028, { isPaused: FIELD.flag }),
  "drop-points": plainBody("drop-points", 0x8014, {}),
  "ask-tags": ASK_TAGS_BODY,
  "memory-keys": MEMORY_KEYS_BODY,
  "memory-kept": MEMORY_KEPT_BODY,
  "memory-reached": MEMORY_REACHED_BODY,
  "memory-changes": MEMORY_CHANGES_BODY,
};

/** The largest size that `sizeBytes` bytes can have after zstd compression, including the end of a block. */
export function packedSizeMax(sizeBytes: number): number {
  return sizeBytes + (sizeBytes >>> 7) + 64;
}

function writeDomain(domain: DomainDescription, to: FieldWriter): void {
  assert(domain.vbds.length <= VBDS_MAX, "a VM with too many disks");
  to.name(domain.id, ID_LENGTH_MAX);
  to.name(domain.name, NAME_LENGTH_MAX);
  to.name(domain.hypervisor, HYPERVISOR_LENGTH_MAX);
  to.integer(domain.memoryBytes);
  to.document(domain.config, CONFIG_SIZE_MAX);
  to.integer(domain.vbds.length);
  for (const { name, sizeBytes } of domain.vbds) {
    to.name(name, NAME_LENGTH_MAX);
    to.integer(sizeBytes);
  }
}

function readDomain(from: FieldReader): DomainDescription {
  const id = from.name("domain.id", ID_LENGTH_MAX);
  const name = from.name("domain.name", NAME_LENGTH_MAX);
  const hypervisor = from.name("domain.hypervisor", HYPERVISOR_LENGTH_MAX);
  const memoryBytes = from.integer("domain.memoryBytes");
  const config = from.document("domain.config", CONFIG_SIZE_MAX);
  const vbds: VbdDescription[] = [];
  for (let left = from.integer("domain.vbds", { min: 0, max: VBDS_MAX }); left > 0; left--) {
    const vbdName = from.name("domain.vbds.name", NAME_LENGTH_MAX);
    const sizeBytes = from.integer("domain.vbds.sizeBytes", {
      min: 0,
      max: VBD_SIZE_BYTES_MAX,
    });
    if (vbds.some((vbd) => vbd.name === vbdName))
      throw from.wrong("domain.vbds.name", "a disk name is given twice");
    vbds.push({ name: vbdName, sizeBytes });
  }
  // A repeated `begin` must have disks of the same sizes as the first one, because the session's bitmaps were made for
  // these sizes.
  const known = from.knownVbds;
  const sizesBytes = vbds.map(({ sizeBytes }) => sizeBytes);
  if (known !== undefined && !haveSizes(known, sizesBytes)) {
    throw from.wrong("domain.vbds", "the disks differ from those at the migration's start");
  }
  return { id, name, hypervisor, memoryBytes, config, vbds };
}

type BlocksHead = Pick<
  Extract<SourceMessage, { type: "blocks" }>,
  "ticket" | "purpose" | "vbd" | "runs" | "zeroes"
>;

function writeBlocksHead({ ticket, purpose, vbd, runs, zeroes }: BlocksHead, to: FieldWriter): void {
  to.integer(ticket);
  to.member(purpose, BLOCKS_PURPOSE);
  to.integer(vbd);
  to.runs(runs, RUNS_LIMITS);
  to.runs(zeroes, RUNS_LIMITS);
}

function readBlocksHead(from: FieldReader): BlocksHead & { shape: VbdShape } {
  const ticket = from.integer("ticket");
  const purpose = from.member("purpose", BLOCKS_PURPOSE);
  const { index: vbd, shape } = from.vbd();
  const runs = from.runs("runs", shape, RUNS_LIMITS);
  const zeroes = from.runs("zeroes", shape, RUNS_LIMITS);
  const blocks = blocksOf(runs) + blocksOf(zeroes);
  if (blocks === 0 || blocks > BLOCKS_PER_MESSAGE_MAX)
    throw from.wrong("runs", `a message cannot have ${blocks} blocks`);
  if (overlap(runs, zeroes)) throw from.wrong("zeroes", "a block is sent both as data and as zeroes");
  return { ticket, purpose, vbd, runs, zeroes, shape };
}

function readMemory(from: FieldReader): Extract<SourceMessage, { type: "memory" }> {
  const offset = from.integer("offset");
  const data = from.rest("data", { min: 0, max: LONG_CHUNK_SIZE_MAX });
  if (!Number.isSafeInteger(offset + data.length))
    throw from.wrong("offset", "the offset is too large for a memory stream");
  return { type: "memory", offset, data };
}

function readBlocks(from: FieldReader): Extract<SourceMessage, { type: "blocks" }> {
  const { shape, ...head } = readBlocksHead(from);
  const length = dataLengthOf(head.runs, shape);
  return { type: "blocks", ...head, data: from.rest("data", { min: length, max: length }) };
}

/** Whether the two lists share a block. Each list must be sorted and free of overlaps. */
function overlap(left: readonly BlockRun[], right: readonly BlockRun[]): boolean {
  const all = [...left, ...right].sort((a, b) => a.start - b.start);
  return all.some((run, index) => index > 0 && run.start < all[index - 1]!.start + all[index - 1]!.count);
}

function dataLengthOf(runs: readonly BlockRun[], { sizeBytes }: VbdShape): number {
  return runs.reduce((sum, run) => sum + byteRangeOf(run, sizeBytes).length, 0);
}

function readLog(from: FieldReader): Extract<SourceMessage, { type: "log" }> {
  const entries: GenerationLogEntry[] = [];
  for (let left = from.integer("entries", { min: 0, max: LOG_ENTRIES_MAX }); left > 0; left--) {
    const first = from.integer("entries.first", GENERATION);
    const last = from.integer("entries.last", GENERATION);
    entries.push({ first, last, written: from.bitmaps("entries.written") });
  }
  if (!isGenerationLog(entries))
    throw from.wrong("entries", "the log of changed blocks has generations that do not follow one another");
  const replicas: { host: string; generation: number }[] = [];
  for (let left = from.integer("replicas", { min: 0, max: REPLICAS_MAX }); left > 0; left--) {
    replicas.push({
      host: from.name("replicas.host", ID_LENGTH_MAX),
      generation: from.integer("replicas.generation", GENERATION),
    });
  }
  return { type: "log", entries, replicas };
}
