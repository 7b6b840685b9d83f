import { crc32 } from "node:zlib";
import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { ProtocolError } from "../../protocol/errors.ts";
import { MESSAGE_SIZE_MAX } from "../../protocol/limits.ts";
import type { Message } from "../../protocol/messages.ts";
import { sampleOf } from "../../protocol/wire/sparse-sum.ts";
import { CONTINUED, createCodec, FRAME_HEADER_SIZE, SPARSE } from "../../protocol/wire.ts";
import * as fc from "../properties.ts";
import { EXAMPLES, SIZES_BYTES } from "../protocol/wire-examples.ts";

const codec = createCodec({ crc32 });

const TYPES = Object.values(EXAMPLES).map(([message]) => typeOf(joined(message)));

/**
 * Valid frames, which the tests change at random. Long frames are left out, because most changes would hit their data
 * and not their fields.
 */
const FRAMES = Object.values(EXAMPLES)
  .flat()
  .map((message) => joined(message))
  .filter((frame) => frame.length < 20_000);

const SPARSE_FRAMES = [EXAMPLES.blocks[0], ...EXAMPLES["memory-kept"]].map((message) =>
  joined(message, { isSparse: true }),
);

const BITMAPS_BYTES_MAX =
  MESSAGE_SIZE_MAX + 8 * SIZES_BYTES.reduce((sum, size) => sum + size / 4096 / 8 + 8192, 0);

function joined(message: Message, options = { isSparse: false }): Uint8Array {
  return new Uint8Array(Buffer.concat(codec.encode(message, options).flat()));
}

function isSparse(frame: Uint8Array): boolean {
  return (frame[3]! & SPARSE) !== 0;
}

function typeOf(frame: Uint8Array): number {
  return new DataView(frame.buffer, frame.byteOffset).getUint16(0);
}

/**
 * Writes the correct checksum into the frame and returns it. With a wrong checksum, the decoder would refuse the
 * frame before it looks at the rest.
 */
function sealed(frame: Uint8Array): Uint8Array {
  if (frame.length >= FRAME_HEADER_SIZE) {
    const [head, body] = [frame.subarray(0, 4), frame.subarray(FRAME_HEADER_SIZE)];
    const checksum = isSparse(frame) ? crc32(sampleOf(head, [body])) : crc32(body, crc32(head));
    new DataView(frame.buffer, frame.byteOffset).setUint32(4, checksum);
  }
  return frame;
}

/**
 * Decodes the frame with both decoders. Each must either refuse it with a ProtocolError, or return a message that
 * encodes to exactly the same frame. Counts both outcomes.
 */
function check(frame: Uint8Array, outcomes: { decoded: number; refused: number }): void {
  for (const decoder of [codec.decodeSource(), codec.decodeDestination()]) {
    decoder.setVbds(SIZES_BYTES);
    let message: Message | undefined;
    try {
      message = decoder.decode(frame);
    } catch (error) {
      if (!(error instanceof ProtocolError)) throw error;
      outcomes.refused += 1;
      continue;
    }
    if (message === undefined) continue;
    outcomes.decoded += 1;
    expect(Buffer.compare(joined(message, { isSparse: isSparse(frame) }), frame)).toBe(0);
    expect(bitmapBytesOf(message)).toBeLessThanOrEqual(BITMAPS_BYTES_MAX);
  }
}

function bitmapBytesOf(value: unknown): number {
  if (value instanceof BlockBitmap) return value.allocatedBytes;
  if (value instanceof Uint8Array || typeof value !== "object" || value === null) return 0;
  return Object.values(value).reduce((sum: number, part) => sum + bitmapBytesOf(part), 0);
}

type Mutation = { do: "set" | "insert" | "cut"; at: number; octets: readonly number[] };

const byte = fc.oneof(fc.constantFrom(0, 1, 2, 3, 0x7f, 0x80, 0x81, 0xff), fc.nat(255));

const mutation: fc.Arbitrary<Mutation> = fc.record({
  do: fc.constantFrom("set" as const, "set" as const, "insert" as const, "cut" as const),
  at: fc.double({ min: 0, max: 1, noNaN: true }),
  octets: fc.array(byte, { minLength: 1, maxLength: 3 }),
});

/**
 * Returns a copy of the frame with these changes. The header stays as it is, because other tests cover it. Half of
 * the changes are made in the first 40 octets after the header, where most fields are.
 */
function mutate(frame: Uint8Array, mutations: readonly Mutation[]): Uint8Array {
  const octets = [...frame];
  for (const { do: what, at, octets: patch } of mutations) {
    const size = octets.length - FRAME_HEADER_SIZE;
    const span = at < 0.5 ? Math.min(size, 40) : size;
    const index = FRAME_HEADER_SIZE + Math.floor(((at * 2) % 1) * span);
    if (what === "cut") octets.splice(index, patch.length);
    else octets.splice(index, what === "set" ? patch.length : 0, ...patch);
  }
  return Uint8Array.from(octets);
}

describe("decoder of the migration protocol, with random input", () => {
  it("random octets are refused, or decode to a message that encodes to the same octets", async () => {
    const outcomes = { decoded: 0, refused: 0 };
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 200 }), (octets) => check(octets, outcomes)),
      { numRuns: 3000 },
    );
    expect(outcomes.refused).toBeGreaterThan(5000);
  });

  it("random bodies of each message type are refused, or decode to a message that encodes to the same octets", async () => {
    const outcomes = { decoded: 0, refused: 0 };
    const body = fc.array(byte, { maxLength: 60 });
    await fc.assert(
      fc.property(
        fc.constantFrom(...TYPES),
        fc.constantFrom(0, 0, 0, CONTINUED, SPARSE),
        body,
        (type, flags, octets) => {
          const frame = Uint8Array.from([type >>> 8, type & 255, 0, flags, 0, 0, 0, 0, ...octets]);
          check(sealed(frame), outcomes);
        },
      ),
      { numRuns: 20_000 },
    );
    expect(outcomes.decoded).toBeGreaterThan(300);
  });

  it("changed frames with a correct checksum are refused, or encode to the same octets again", async () => {
    const outcomes = { decoded: 0, refused: 0 };
    await fc.assert(
      fc.property(
        fc.constantFrom(...FRAMES, ...SPARSE_FRAMES),
        fc.array(mutation, { minLength: 1, maxLength: 3 }),
        (frame, mutations) => check(sealed(mutate(frame, mutations)), outcomes),
      ),
      { numRuns: 10_000 },
    );
    expect(outcomes.decoded).toBeGreaterThan(500);
    expect(outcomes.refused).toBeGreaterThan(2000);
  });

  it("changed frames with a wrong checksum are always refused", async () => {
    await fc.assert(
      fc.property(fc.constantFrom(...FRAMES), mutation, (frame, change) => {
        const damaged = mutate(frame, [change]);
        fc.pre(Buffer.compare(damaged, frame) !== 0);
        const outcomes = { decoded: 0, refused: 0 };
        check(damaged, outcomes);
        expect(outcomes).toEqual({ decoded: 0, refused: 2 });
      }),
      { numRuns: 2000 },
    );
  });
});
