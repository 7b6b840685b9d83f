/** Tests the messages of up to 4 MiB that a migration sends while it has lanes. */

import { randomBytes } from "node:crypto";
import { Readable } from "node:stream";
import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { MemoryRelay } from "../../../../../node/data/migration/source/memory-relay.ts";
import { Offers } from "../../../../../node/data/migration/source/offers.ts";
import { wideWindow } from "../../../../../node/data/migration/source/wide-window.ts";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { cutFrame, FrameJoiner } from "../../../../../node/data/transfer/lanes/cut-frames.ts";
import { RateLimiter } from "../../../../../node/data/transfer/rate-limiter.ts";
import type { OutgoingMemory } from "../../../../../node/hypervisors/hypervisor.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import type { Channel } from "../../../../../node/transport/network.ts";
import { BlockBitmap } from "../../../../../protocol/block-bitmap.ts";
import { BlockSender, countOf } from "../../../../../protocol/block-sender.ts";
import { ProtocolError } from "../../../../../protocol/errors.ts";
import type { SourceMessage } from "../../../../../protocol/messages.ts";
import type { Frame } from "../../../../../protocol/wire.ts";

const MIB = 1 << 20;
const DATA = randomBytes(4 * MIB);
const RUNS = [{ start: 0, count: 1024 }];
const BLOCKS = {
  type: "blocks",
  ticket: 1,
  purpose: "precopy",
  vbd: 0,
  runs: RUNS,
  zeroes: [],
  data: DATA,
} as const;
const MEMORY = { type: "memory", offset: 0, data: DATA } as const;

function decoded(frame: Frame, takesWide = true): { offset: number; data: Uint8Array } {
  const decoder = codec.decodeSource({ takesWide });
  decoder.setVbds([8 * MIB]);
  return decoder.decode(Buffer.concat(frame)) as typeof MEMORY;
}

function frameOf(message: SourceMessage): Frame {
  return codec.encode(message, { isSparse: true })[0]!;
}

test.each([BLOCKS, MEMORY])("a wide message of $type is taken only where it is expected", (message) => {
  expect(DATA.equals(decoded(frameOf(message)).data)).toBe(true);
  expect(() => decoded(frameOf(message), false)).toThrow(ProtocolError);
});

test("wide blocks are refused in post-copy, and beyond their limit", () => {
  expect(() => decoded(frameOf({ ...BLOCKS, purpose: "pull" }))).toThrow(ProtocolError);
  expect(() => decoded(frameOf({ ...BLOCKS, zeroes: [{ start: 2000, count: 1 }] }))).toThrow(ProtocolError);
});

test("wide blocks are not offered, even if the link has become slow", () => {
  const offers = new Offers(new RateLimiter(systemClock, [{ bytesPerSecond: MIB }]));
  for (let count = 0; count < 6; count++) expect(offers.of(BLOCKS, undefined).type).toBe("blocks");
});

test.each([
  { configured: 4096, lanes: 1, messages: 8, blocks: 1024 },
  { configured: 4096, lanes: 6, messages: 16, blocks: 1024 },
  { configured: 1024, lanes: 6, messages: 4, blocks: 256 },
  { configured: 32_768, lanes: 2, messages: 32, blocks: 1024 },
])("a window of $configured blocks has $messages messages with $lanes lanes", (row) => {
  const { inFlightBlocksMax, messageBlocksMax } = wideWindow(row.configured, row.lanes);
  const sender = new BlockSender([MIB], { hotSendsMax: 1 });
  sender.add([BlockBitmap.full(MIB)]);
  const counts = sender.take(inFlightBlocksMax, messageBlocksMax).map(({ runs }) => countOf(runs));
  expect(counts).toEqual(Array(row.messages).fill(row.blocks));
});

test("the pieces of a frame must match their announcement", () => {
  const announcement = Buffer.from(cutFrame([DATA], Buffer.alloc(16)).next().value);
  expect(() => new FrameJoiner(announcement).add(Buffer.alloc(4 * MIB))).toThrow("wrong checksum");
  expect(() => new FrameJoiner(announcement).add(Buffer.alloc(4 * MIB + 1))).toThrow("longer than announced");
  expect(() => new FrameJoiner(announcement.fill(255))).toThrow("too long");
});

test("memory is joined in the first pass, is resent from any offset, and never waits after that pass", async () => {
  const memory = randomBytes(150 * 100_000);
  const pieces = Array.from({ length: 150 }, (_, at) => memory.subarray(at * 100_000, (at + 1) * 100_000));
  const relay = new MemoryRelay({ stream: Readable.from(pieces) } as unknown as OutgoingMemory, {
    limiter: new RateLimiter(systemClock, []),
    onLost: () => undefined,
  });
  const sentFrom = async (offset: number): Promise<Uint8Array[]> => {
    const sent: Uint8Array[] = [];
    const channel = { send: async (frame: Frame) => void sent.push(decoded(frame).data) };
    void relay.sendOn(channel as unknown as Channel, offset, undefined, { hasLanes: true, wideLanes: 1 });
    await setImmediate();
    return sent;
  };
  await relay.produce();
  expect((await sentFrom(0)).map(({ length }) => length / MIB)).toEqual([4, 4, 4]);
  const again = await sentFrom(123_457);
  relay.shorten();
  await setImmediate();
  expect(Buffer.concat(again).equals(memory.subarray(123_457))).toBe(true);
  relay.stop();
});
