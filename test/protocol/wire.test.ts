import { crc32 } from "node:zlib";
import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { CHUNK_BLOCKS } from "../../protocol/block-bitmap-wire.ts";
import { AssertionFailure, ProtocolError } from "../../protocol/errors.ts";
import { FRAME_BODY_SIZE_MAX, LONG_CHUNK_SIZE_MAX } from "../../protocol/limits.ts";
import type { Message } from "../../protocol/messages.ts";
import { DESTINATION_BODIES } from "../../protocol/wire/destination-bodies.ts";
import { TEXT_SIZE_MAX } from "../../protocol/wire/fields.ts";
import { SOURCE_BODIES } from "../../protocol/wire/source-bodies.ts";
import { CONTINUED, createCodec, FRAME_HEADER_SIZE, type Frame, OPTIONAL } from "../../protocol/wire.ts";
import { EXAMPLES, SIZES_BYTES } from "./wire-examples.ts";

const codec = createCodec({ crc32 });

function joined(frame: Frame): Uint8Array {
  return new Uint8Array(Buffer.concat(frame));
}

/** Returns the frames that a channel would carry for this message. */
function framesOf(message: Message): Uint8Array[] {
  return codec.encode(message).map(joined);
}

function decoderOf(type: Message["type"], sizesBytes: readonly number[] = SIZES_BYTES) {
  const decoder = type in SOURCE_BODIES ? codec.decodeSource() : codec.decodeDestination();
  decoder.setVbds(sizesBytes);
  return decoder;
}

/** Builds a frame with a correct checksum around any octets. */
function frame(type: number, flags: number, body: ArrayLike<number>): Uint8Array {
  const bytes = Uint8Array.from([
    type >>> 8,
    type & 255,
    flags >>> 8,
    flags & 255,
    0,
    0,
    0,
    0,
    ...Array.from(body),
  ]);
  return sealed(bytes);
}

function sealed(bytes: Uint8Array): Uint8Array {
  const checksum = crc32(bytes.subarray(FRAME_HEADER_SIZE), crc32(bytes.subarray(0, 4)));
  new DataView(bytes.buffer).setUint32(4, checksum);
  return bytes;
}

function codeOf(act: () => unknown): ProtocolError["code"] {
  try {
    act();
  } catch (error) {
    if (error instanceof ProtocolError) return error.code;
    throw error;
  }
  throw new Error("nothing was thrown");
}

const examples = Object.entries(EXAMPLES).flatMap(([type, messages]) =>
  messages.map((message: Message, index: number) => [`${type} ${index + 1}`, message] as const),
);

describe("messages of the migration protocol", () => {
  it.each(examples)("a message decodes to what was encoded: %s", (_name, message) => {
    const decoder = decoderOf(message.type);
    const arrived = framesOf(message).map((bytes) => decoder.decode(bytes));
    expect(arrived).toHaveLength(1);
    expectSame(arrived[0], message);
  });

  it("each message has its own number, and only those that an older host may skip are optional", () => {
    const numbers = [...Object.values(SOURCE_BODIES), ...Object.values(DESTINATION_BODIES)].map(
      (body) => body.number,
    );
    expect(new Set(numbers).size).toBe(numbers.length);
    const optional = numbers.filter((number) => number <= 0 || number >= OPTIONAL);
    expect(optional.sort()).toEqual([
      SOURCE_BODIES.schedules.number,
      SOURCE_BODIES["drop-points"].number,
      SOURCE_BODIES.choices.number,
      SOURCE_BODIES.lacks.number,
      SOURCE_BODIES.exported.number,
      SOURCE_BODIES["guest-state"].number,
      SOURCE_BODIES["memory-keys"].number,
      DESTINATION_BODIES["held-up"].number,
      DESTINATION_BODIES.abilities.number,
      DESTINATION_BODIES["copy-point"].number,
      DESTINATION_BODIES.damaged.number,
      DESTINATION_BODIES["points-lost"].number,
      DESTINATION_BODIES["guest-lost"].number,
    ]);
    expect(numbers).toHaveLength(Object.keys(EXAMPLES).length);
  });

  it.each(examples)("a message with one octet more or less is refused: %s", (_name, message) => {
    const [bytes] = framesOf(message);
    const body = bytes!.subarray(FRAME_HEADER_SIZE);
    const type = new DataView(bytes!.buffer).getUint16(0);
    // These messages have no fixed length, so one octet more or less is no error.
    if (["memory", "memory-kept", "memory-changes", "packed", "packed-next"].includes(message.type)) return;
    expect(() => decoderOf(message.type).decode(frame(type, 0, [...body, 0]))).toThrow(ProtocolError);
    if (body.length === 0) return;
    expect(() => decoderOf(message.type).decode(frame(type, 0, body.subarray(0, -1)))).toThrow(ProtocolError);
  });
});

/** Compares two messages. Bitmaps are compared by the blocks that are in them, because their fields are private. */
function expectSame(actual: unknown, expected: unknown): void {
  const plain = (_key: string, value: unknown) => {
    if (value instanceof BlockBitmap) return { blockCount: value.blockCount, runs: [...value.runs()] };
    return value instanceof Uint8Array ? [...value] : value;
  };
  expect(JSON.parse(JSON.stringify(actual, plain))).toEqual(JSON.parse(JSON.stringify(expected, plain)));
}

describe("fixed octets of the migration protocol", () => {
  const header = (type: number[], checksum: number[]) => [...type, ...[0, 0], ...checksum];
  const checksum = (type: number[], body: number[]) => {
    const sum = crc32(Uint8Array.from([...type, 0, 0, ...body]));
    return [sum >>> 24, (sum >>> 16) & 255, (sum >>> 8) & 255, sum & 255];
  };

  it.each<[Message, number[], number[]]>([
    [{ type: "prepared" }, [0x01, 0x07], []],
    [{ type: "stored", ticket: 300 }, [0x01, 0x04], [0xac, 0x02]],
    [
      { type: "handover", migration: "m1", generation: 7 },
      [0x00, 0x0a],
      [/* migration */ 2, 0x6d, 0x31, /* generation */ 7],
    ],
    [
      {
        type: "blocks",
        ticket: 1,
        purpose: "pull",
        vbd: 1,
        runs: [{ start: 2, count: 1 }],
        zeroes: [
          { start: 0, count: 2 },
          { start: 3, count: 1 },
        ],
        data: Uint8Array.of(9, 8, 7),
      },
      [0x00, 0x04],
      [
        /* ticket */ 1, /* pull */ 3, /* vbd */ 1, /* runs */ 1, 2, 0, /* zeroes */ 2, 0, 1, 1, 0,
        /* data */ 9, 8, 7,
      ],
    ],
    [
      {
        type: "prepare",
        attempt: 2,
        written: [BlockBitmap.of(3, [0]), new BlockBitmap(4)],
        missing: [BlockBitmap.full(3), new BlockBitmap(4)],
      },
      [0x00, 0x09],
      [
        /* attempt */ 2,
        ...[/* written: 2 octets */ 2, /* bits */ 2, 0b001, /* none */ 0],
        ...[/* missing: 2 octets */ 2, /* full */ 0, 0, /* none */ 0],
      ],
    ],
    [
      {
        type: "accept",
        version: 1,
        session: "s",
        copies: [{ kind: "replica", generation: 3 }, { kind: "none" }],
        memoryTaken: 0,
      },
      [0x01, 0x01],
      [
        /* version */ 1, /* session */ 1, 0x73, /* copies */ 2, /* replica */ 2, 3, /* none */ 1,
        /* memoryTaken */ 0,
      ],
    ],
  ])("message %# ($type) has exactly these octets", (message, type, body) => {
    expect(framesOf(message)).toEqual([Uint8Array.from([...header(type, checksum(type, body)), ...body])]);
  });

  it("a frame's checksum is the CRC-32 of zlib", () => {
    expect([...framesOf({ type: "prepared" })[0]!]).toEqual([0x01, 0x07, 0, 0, 0x9c, 0xb7, 0xae, 0xfc]);
  });
});

describe("frame of the migration protocol", () => {
  it("encoding and decoding a frame does not copy the blocks in it", () => {
    const [blocks] = EXAMPLES.blocks;
    const parts = codec.encode(blocks)[0]!;
    expect(parts.at(-1)!.buffer).toBe(blocks.data.buffer);
    const bytes = joined(parts);
    const arrived = decoderOf("blocks").decode(bytes);
    expect(arrived?.type === "blocks" && arrived.data.buffer === bytes.buffer).toBe(true);
  });

  it.each([0, 2, 4, FRAME_HEADER_SIZE, FRAME_HEADER_SIZE + 2])(
    "a frame is refused if octet %i was damaged",
    (byte) => {
      const [bytes] = framesOf({ type: "handover", migration: "m1", generation: 7 });
      bytes![byte]! ^= 0x10;
      expect(codeOf(() => decoderOf("handover").decode(bytes!))).toBe("PROTOCOL_BAD_CHECKSUM");
    },
  );

  it("an unknown frame is skipped if it is optional, and refused otherwise", () => {
    const decoder = decoderOf("handover");
    expect(decoder.decode(frame(OPTIONAL | 0x77, 0xff, [1, 2]))).toBeUndefined();
    expect(codeOf(() => decoder.decode(frame(0x77, 0, [])))).toBe("PROTOCOL_UNKNOWN_MESSAGE");
    expect(decoder.decode(framesOf(EXAMPLES.handover[0])[0]!)).toEqual(EXAMPLES.handover[0]);
  });

  it("a frame that only the other side may send is refused", () => {
    const stored = framesOf({ type: "stored", ticket: 1 })[0]!;
    expect(codeOf(() => codec.decodeSource().decode(stored))).toBe("PROTOCOL_UNKNOWN_MESSAGE");
  });

  it("a frame is refused if it is shorter than its header or longer than the limit", () => {
    const decoder = decoderOf("handover");
    expect(codeOf(() => decoder.decode(new Uint8Array(7)))).toBe("PROTOCOL_FRAME_TRUNCATED");
    const long = new Uint8Array(FRAME_HEADER_SIZE + FRAME_BODY_SIZE_MAX + 1);
    expect(codeOf(() => decoder.decode(long))).toBe("PROTOCOL_FRAME_TOO_LARGE");
  });

  it("a frame with unknown flags is refused", () => {
    expect(codeOf(() => decoderOf("prepared").decode(frame(0x0107, 2, [])))).toBe("PROTOCOL_BAD_FIELD");
  });
});

describe("message that is larger than a frame", () => {
  /** A vbd of 64 GiB in which every third block is missing. The bitmap of these takes 2 MiB on the wire. */
  const sizesBytes = [2 ** 36];
  const missing = new BlockBitmap(2 ** 24);
  for (let block = 0; block < 2 ** 24; block += 3) missing.add(block);
  const frames = framesOf({ type: "resumed", missing: [missing] });

  it("a large message is split into full frames and put together again", () => {
    expect(frames.slice(0, -1).map(({ length }) => length)).toEqual([
      FRAME_HEADER_SIZE + FRAME_BODY_SIZE_MAX,
    ]);
    const decoder = decoderOf("resumed", sizesBytes);
    const arrived = frames.map((bytes) => decoder.decode(bytes));
    expect(arrived[0]).toBeUndefined();
    const last = arrived.at(-1);
    expect(last?.type === "resumed" && last.missing[0]!.equals(missing)).toBe(true);
    expect(decoder.decode(framesOf({ type: "prepared" })[0]!)).toEqual({ type: "prepared" });
  });

  it("a large message is refused if another message comes between its frames", () => {
    const decoder = decoderOf("resumed", sizesBytes);
    decoder.decode(frames[0]!);
    expect(codeOf(() => decoder.decode(framesOf({ type: "prepared" })[0]!))).toBe("PROTOCOL_BAD_FIELD");
  });

  it("a large message is refused if a frame before the last one is not full", () => {
    const decoder = decoderOf("resumed", sizesBytes);
    expect(codeOf(() => decoder.decode(frame(0x0108, CONTINUED, [0])))).toBe("PROTOCOL_BAD_FIELD");
  });

  it("a large message is refused if its type has no bitmaps, or if the vbds are not known yet", () => {
    const full = frame(0x010c, CONTINUED, new Uint8Array(FRAME_BODY_SIZE_MAX));
    expect(codeOf(() => decoderOf("aborted").decode(full))).toBe("PROTOCOL_BAD_FIELD");
    expect(codeOf(() => codec.decodeDestination().decode(frames[0]!))).toBe("PROTOCOL_BAD_FIELD");
  });

  it("a large message is refused once it exceeds the limit for its vbds", () => {
    const decoder = decoderOf("resumed", [4096]);
    const full = frame(0x0108, CONTINUED, new Uint8Array(FRAME_BODY_SIZE_MAX));
    const code = codeOf(() => {
      for (let count = 0; count < 100; count++) decoder.decode(full);
    });
    expect(code).toBe("PROTOCOL_FRAME_TOO_LARGE");
  });

  it("a message is refused if its bitmaps would take too much memory for the size of its vbds", () => {
    // Each chunk of these bitmaps has one block. It takes 5 octets on the wire, but half a KiB in memory. The memory
    // for a `log` message is limited to that of eight complete bitmaps, and 64 MiB more.
    const blockCount = 512 * CHUNK_BLOCKS;
    const sparse = new BlockBitmap(blockCount);
    for (let block = 1; block < blockCount; block += CHUNK_BLOCKS) sparse.add(block);
    const log = (count: number) => {
      const entries = Array.from({ length: count }, (_, i) => ({
        first: i + 1,
        last: i + 1,
        written: [sparse],
      }));
      return framesOf({ type: "log", entries, replicas: [] })[0]!;
    };
    expect(decoderOf("log", [blockCount * 4096]).decode(log(310))?.type).toBe("log");
    expect(codeOf(() => decoderOf("log", [blockCount * 4096]).decode(log(320)))).toBe("PROTOCOL_BAD_FIELD");
  });
});

describe("sizes of the vbds of a session", () => {
  it.each(["ladder", "ask-hashes", "blocks", "offer", "log", "prepare"] as const)(
    "the message `%s` is refused before the sizes of the vbds are known",
    (type) => {
      const [bytes] = framesOf(EXAMPLES[type].at(-1)!);
      expect(codeOf(() => codec.decodeSource().decode(bytes!))).toBe("PROTOCOL_UNEXPECTED_MESSAGE");
    },
  );

  it("`begin` decodes before the vbds are known, and a later `begin` cannot change them", () => {
    const [begin] = EXAMPLES.begin;
    const decoder = codec.decodeSource();
    expect(decoder.decode(framesOf(begin)[0]!)).toEqual(begin);
    decoder.setVbds(begin.domain.vbds.map(({ sizeBytes }) => sizeBytes));
    expect(decoder.decode(framesOf(begin)[0]!)).toEqual(begin);
    for (const vbds of [
      begin.domain.vbds.slice(1),
      [],
      [...begin.domain.vbds, { name: "c", sizeBytes: 4096 }],
    ]) {
      const other = { ...begin, domain: { ...begin.domain, vbds } };
      expect(codeOf(() => decoder.decode(framesOf(other)[0]!))).toBe("PROTOCOL_BAD_FIELD");
    }
    expect(() => decoder.setVbds([1])).toThrow(AssertionFailure);
  });
});

/**
 * Bodies of messages with one mistake each. The vbds have 3 and 4 blocks; the last block of the second one has 3
 * octets.
 */
describe("messages that a receiver refuses", () => {
  const rejects: [string, number, number[], ProtocolError["code"]][] = [
    ["another protocol version", 0x0001, [2], "PROTOCOL_VERSION_MISMATCH"],
    ["another protocol version in `accept`", 0x0101, [2], "PROTOCOL_VERSION_MISMATCH"],
    ["an empty id", 0x000c, [0], "PROTOCOL_BAD_FIELD"],
    ["an id over its limit", 0x000c, [0x81, 2, ...Array(257).fill(0x61)], "PROTOCOL_BAD_FIELD"],
    ["an id whose announced length is over the limit", 0x000c, [0xff, 0xff, 0x7f], "PROTOCOL_BAD_FIELD"],
    ["an id that is not UTF-8", 0x000c, [1, 0xff], "PROTOCOL_BAD_FIELD"],
    ["an id with a control character", 0x000c, [2, 0x61, 0x0a], "PROTOCOL_BAD_FIELD"],
    ["generation 0", 0x000a, [1, 0x61, 0], "PROTOCOL_BAD_FIELD"],
    [
      "a generation above the highest one",
      0x000a,
      [1, 0x61, ...Array(7).fill(0xff), 15],
      "PROTOCOL_BAD_FIELD",
    ],
    ["a rung that does not exist", 0x0002, [2, 9, 0], "PROTOCOL_BAD_FIELD"],
    ["choices for only one of two disks", 0x0002, [1, 1, 0], "PROTOCOL_BAD_FIELD"],
    ["a disk that does not exist", 0x0003, [2, 1, 0, 1], "PROTOCOL_BAD_FIELD"],
    ["digests of zero blocks", 0x0003, [0, 2, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["digests beyond the end", 0x0003, [0, 2, 1, 3], "PROTOCOL_BAD_FIELD"],
    ["digests of regions beyond the end", 0x0003, [0, 1, 0, 2], "PROTOCOL_BAD_FIELD"],
    ["half a digest", 0x0103, [0, 2, 0, ...Array(24).fill(0)], "PROTOCOL_BAD_FIELD"],
    ["a digest beyond the end", 0x0103, [0, 2, 3, ...Array(16).fill(0)], "PROTOCOL_BAD_FIELD"],
    ["a `hashes` message without digests", 0x0103, [0, 2, 0], "PROTOCOL_BAD_FIELD"],
    ["blocks with an unknown purpose", 0x0004, [1, 4, 1, 1, 3, 0, 0, 9, 9, 9], "PROTOCOL_BAD_FIELD"],
    ["a `blocks` message without blocks", 0x0004, [1, 1, 1, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a block beyond the end", 0x0004, [1, 1, 1, 0, 1, 4, 0], "PROTOCOL_BAD_FIELD"],
    ["a run over the end", 0x0004, [1, 1, 1, 0, 1, 2, 2], "PROTOCOL_BAD_FIELD"],
    [
      "a block that is both data and zeroes",
      0x0004,
      [1, 1, 1, 1, 3, 0, 1, 0, 3, 9, 9, 9],
      "PROTOCOL_BAD_FIELD",
    ],
    ["too few bytes of data", 0x0004, [1, 1, 1, 1, 3, 0, 0, 9, 9], "PROTOCOL_BAD_FIELD"],
    ["an `offer` without blocks", 0x000f, [1, 1, 1, 0, 1, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["an offer with half a digest", 0x000f, [1, 1, 1, 1, 0, 0, 0, ...Array(8).fill(7)], "PROTOCOL_BAD_FIELD"],
    ["a page beyond the end of the memory", 0x0032, [0, 0, 1, 5, 0, 7, 7, 7, 7], "PROTOCOL_BAD_FIELD"],
    ["more pages than fit into a message", 0x0032, [0, 0, 0x81, 2], "PROTOCOL_BAD_FIELD"],
    ["half the tag of a page", 0x0130, [1, 0, ...Array(8).fill(7)], "PROTOCOL_BAD_FIELD"],
    ["half a key for tags", 0x0031, Array(8).fill(7), "PROTOCOL_BAD_FIELD"],
    ["a page beyond any memory", 0x0033, [0x81, 0x80, 0x80, 0x80, 0x80, 0x20], "PROTOCOL_BAD_FIELD"],
    ["a lacking block with an index that no offer reaches", 0x010f, [1, 1, 0x80, 2, 0], "PROTOCOL_BAD_FIELD"],
    ["a pull beyond the end", 0x0109, [0, 1, 0, 3], "PROTOCOL_BAD_FIELD"],
    ["more runs than a pull may have", 0x0109, [0, 0x81, 0x80, 0x08], "PROTOCOL_BAD_FIELD"],
    ["a copy of an unknown kind", 0x0101, [1, 1, 0x61, 2, 4], "PROTOCOL_BAD_FIELD"],
    ["a log that goes back in time", 0x0008, [2, 2, 2, 0, 0, 1, 1, 0, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a log with a gap", 0x0008, [2, 1, 1, 0, 0, 3, 3, 0, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a bitmap of another size", 0x0108, [2, /* bits */ 2, 0b1001, 0], "PROTOCOL_BAD_FIELD"],
    ["a bitmap longer than the message", 0x0108, [9, 0, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a message that ends before its fields do", 0x0006, [1, 0x61, 1], "PROTOCOL_FRAME_TRUNCATED"],
    ["a packed frame larger than any frame", 0x000e, [0x81, 0x80, 0x44, 1], "PROTOCOL_BAD_FIELD"],
    ["a packed frame that is not smaller than its content", 0x000e, [2, 1, 2, 3], "PROTOCOL_BAD_FIELD"],
    ["a packed frame without content", 0x000e, [9], "PROTOCOL_BAD_FIELD"],
    ["more abilities than allowed", 0x810e, [65, ...Array(130).fill(1)], "PROTOCOL_BAD_FIELD"],
    [
      "a chunk of memory over its limit",
      0x0007,
      [0, ...Array(LONG_CHUNK_SIZE_MAX + 1).fill(0)],
      "PROTOCOL_BAD_FIELD",
    ],
  ];

  it.each(rejects)("a receiver refuses %s", (_name, type, body, code) => {
    const decoder = type < 0x100 ? codec.decodeSource() : codec.decodeDestination();
    decoder.setVbds([3 * 4096, 3 * 4096 + 3]);
    expect(codeOf(() => decoder.decode(frame(type, 0, body)))).toBe(code);
  });

  it("a receiver refuses a message with too many blocks in all, even if each run is within its limit", () => {
    const decoders = [codec.decodeSource(), codec.decodeDestination()] as const;
    for (const decoder of decoders) decoder.setVbds([2 ** 30]);
    const [source, destination] = decoders;
    const run200 = [0xc7, 0x01];
    const blocks = (bytes: number[]) => frame(0x0004, 0, [1, 1, 0, /* no data */ 0, ...bytes]);
    expect(source.decode(blocks([1, 0, ...run200]))).toMatchObject({ zeroes: [{ start: 0, count: 200 }] });
    expect(codeOf(() => source.decode(blocks([2, 0, ...run200, 0, ...run200])))).toBe("PROTOCOL_BAD_FIELD");
    const skip200 = [0xc8, 0x01];
    const data = new Uint8Array(200 * 4096);
    const both = frame(0x0004, 0, [1, 1, 0, 1, 0, ...run200, 1, ...skip200, ...run200, ...data]);
    expect(() => source.decode(both)).toThrow(/400 blocks/);
    expect(codeOf(() => destination.decode(frame(0x0109, 0, [0, 1, 0, 0x80, 0x80, 0x08])))).toBe(
      "PROTOCOL_BAD_FIELD",
    );
  });

  it("a receiver refuses two vbds of one name and a vbd that is too large; a sender refuses too many vbds", () => {
    const [begin] = EXAMPLES.begin;
    const vbd = { name: "a", sizeBytes: 4096 };
    for (const vbds of [[vbd, vbd], [{ name: "a", sizeBytes: 2 ** 44 + 1 }]]) {
      const bytes = framesOf({ ...begin, domain: { ...begin.domain, vbds } })[0]!;
      expect(codeOf(() => codec.decodeSource().decode(bytes))).toBe("PROTOCOL_BAD_FIELD");
    }
    const many = Array.from({ length: 65 }, (_, index) => ({ ...vbd, name: `${index}` }));
    expect(() => framesOf({ ...begin, domain: { ...begin.domain, vbds: many } })).toThrow(AssertionFailure);
  });
});

describe("messages that a sender encodes", () => {
  it("a sender cuts a long reason at the limit, between two characters", () => {
    const [bytes] = framesOf({ type: "refuse", code: "DISK_FULL", reason: `a${"é".repeat(TEXT_SIZE_MAX)}` });
    const arrived = codec.decodeDestination().decode(bytes!);
    expect(arrived).toMatchObject({ reason: `a${"é".repeat(TEXT_SIZE_MAX / 2 - 1)}` });
  });

  it.each<[string, Message]>([
    ["an empty id", { type: "finished", migration: "" }],
    ["an id over its limit", { type: "finished", migration: "a".repeat(257) }],
    ["half a ticket", { type: "stored", ticket: 0.5 }],
    ["too many blocks", { type: "pull", vbd: 0, runs: [{ start: 0, count: 131_073 }] }],
    ["runs out of order", { type: "pull", vbd: 0, runs: [5, 3].map((start) => ({ start, count: 1 })) }],
    ["too much memory", { type: "memory", offset: 0, data: new Uint8Array(LONG_CHUNK_SIZE_MAX + 1) }],
  ])("a sender fails an assertion instead of sending %s", (_name, message) => {
    expect(() => codec.encode(message)).toThrow(AssertionFailure);
  });
});
