/** Tests the checksum that reads only a part of frames with blocks or memory (PROTOCOL.md §2.3). */

import { crc32 } from "node:zlib";
import { describe, expect, it } from "vitest";
import { FRAME_BODY_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../protocol/limits.ts";
import type { Message } from "../../protocol/messages.ts";
import { SOURCE_BODIES } from "../../protocol/wire/source-bodies.ts";
import { STEP_BYTES, sampleOf } from "../../protocol/wire/sparse-sum.ts";
import { createCodec, FRAME_HEADER_SIZE, SPARSE } from "../../protocol/wire.ts";
import { SEED, seeded } from "../seeded.ts";
import { EXAMPLES, SIZES_BYTES } from "./wire-examples.ts";

const BLOCK = 4096;
const HEAD = Uint8Array.of(0, 4, 0, 2);

const seed = SEED;
console.info(`sparse-sum.test: SEED=${seed}`);
const random = seeded(seed);
const below = (limit: number): number => Math.floor(random() * limit);

const codec = createCodec({ crc32 });

function noise(length: number): Buffer {
  const words = Uint32Array.from({ length: Math.ceil(length / 4) }, () => below(2 ** 32));
  return Buffer.from(words.buffer, 0, length);
}

function sumOf(parts: readonly Uint8Array[]): number {
  return crc32(sampleOf(HEAD, parts));
}

/** Divides the octets at random places, so that some parts are empty or shorter than a word. */
function divided(bytes: Uint8Array): Uint8Array[] {
  const cuts = Array.from({ length: below(12) }, () => below(bytes.length + 1));
  const close = cuts.flatMap((cut) => [cut, Math.min(bytes.length, cut + below(4))]);
  const places = [0, ...close.sort((one, other) => one - other), bytes.length];
  return places.slice(1).map((end, index) => bytes.subarray(places[index], end));
}

function framesOf(message: Message, isSparse: boolean): Buffer[] {
  return codec.encode(message, { isSparse }).map((frame) => Buffer.concat(frame));
}

function decode(frame: Uint8Array): Message | undefined {
  const decoder = codec.decodeSource();
  decoder.setVbds(SIZES_BYTES);
  return decoder.decode(frame);
}

const flagsOf = (frame: Buffer): number => frame.readUInt16BE(2);

describe("the sum over a part of a frame", () => {
  it("is the same however the body is divided into parts", () => {
    const lengths = [
      0,
      1,
      3,
      BLOCK - 1,
      BLOCK,
      BLOCK + 1,
      BLOCK + 3,
      BLOCK + STEP_BYTES,
      FRAME_BODY_SIZE_MAX,
    ];
    for (let round = 0; round < 2000; round++) {
      const body = noise(lengths[round] ?? below(4 * BLOCK));
      expect(sumOf(divided(body)), `${body.length} bytes`).toBe(sumOf([body]));
    }
  });

  it("changes with every region that is longer than the step and has other octets", () => {
    const body = noise(16 * BLOCK);
    const sum = sumOf([body]);
    for (let round = 0; round < 2000; round++) {
      const damaged = Buffer.from(body);
      const from = below(body.length - STEP_BYTES);
      for (let at = from; at < from + STEP_BYTES; at++) damaged[at]! ^= 1 + below(255);
      expect(sumOf([damaged]), `from ${from} on`).not.toBe(sum);
    }
  });

  it("changes with every octet of the first block, with the last octets, the length, and the head", () => {
    const body = Buffer.alloc(3 * BLOCK + 7);
    const sum = sumOf([body]);
    for (const at of [...Array(BLOCK).keys(), body.length - 4, body.length - 1]) {
      body[at] = 1;
      expect(sumOf([body]), `byte ${at}`).not.toBe(sum);
      body[at] = 0;
    }
    expect(sumOf([Buffer.alloc(body.length + STEP_BYTES)])).not.toBe(sum);
    expect(sumOf([Buffer.alloc(body.length - 1)])).not.toBe(sum);
    expect(crc32(sampleOf(Uint8Array.of(0, 7, 0, 2), [body]))).not.toBe(sum);
  });

  it.each([
    ["text", (line: number) => `${line} `.padEnd(64, "all work and no play ")],
    ["blocks that differ only in their first bytes", (line: number) => `${line % 64 ? "" : line}`.padEnd(64)],
  ])("changes if the next message is written over a part of a buffer: %s", (_name, lineOf) => {
    const lines = Array.from({ length: (2 << 20) / 64 }, (_, line) => lineOf(line + 100_000));
    const content = Buffer.from(lines.join(""));
    const [body, next] = [content.subarray(0, 1 << 20), content.subarray(1 << 20)];
    for (let round = 0; round < 50; round++) {
      const damaged = Buffer.from(body);
      const from = below(128) * BLOCK;
      next.copy(damaged, from, from, from + 128 * BLOCK);
      expect(sumOf([damaged]), `from ${from} on`).not.toBe(sumOf([body]));
    }
  });
});

describe("a frame with a sparse sum", () => {
  const data = noise(MEMORY_CHUNK_SIZE_MAX);
  const memory = { type: "memory", offset: 5, data } as const;

  it("is made only of blocks and memory, and decodes to the same message", () => {
    for (const message of Object.values(EXAMPLES).flat()) {
      const [frame] = framesOf(message, true);
      const isBulk = ["blocks", "memory", "memory-kept", "packed"].includes(message.type);
      expect(flagsOf(frame!) & SPARSE, message.type).toBe(isBulk ? SPARSE : 0);
      if (isBulk) expect(decode(frame!)).toEqual(decode(framesOf(message, false)[0]!));
      else expect(frame).toEqual(framesOf(message, false)[0]);
    }
  });

  it("is refused if a region was written over before it was sent", () => {
    const [frame] = framesOf(memory, true);
    frame!.fill(0, 100_000, 100_000 + BLOCK);
    expect(() => decode(frame!)).toThrow("PROTOCOL_BAD_CHECKSUM");
  });

  it("is refused if the message has neither blocks nor memory", () => {
    const frame = Buffer.alloc(FRAME_HEADER_SIZE);
    frame.writeUInt16BE(SOURCE_BODIES.finished.number);
    frame.writeUInt16BE(SPARSE, 2);
    frame.writeUInt32BE(crc32(frame.subarray(0, 4)), 4);
    expect(() => decode(frame)).toThrow("unknown flags");
  });

  it("can be given a complete checksum", () => {
    const [frame] = framesOf(memory, true);
    codec.sumWholly(frame!);
    expect(frame!.equals(framesOf(memory, false)[0]!)).toBe(true);
    codec.sumWholly(frame!);
    expect(frame!.equals(framesOf(memory, false)[0]!)).toBe(true);
  });
});
