import { randomFillSync } from "node:crypto";
import { Readable } from "node:stream";
import { setImmediate } from "node:timers/promises";
import { expect, test } from "vitest";
import { MemoryRelay } from "../../../node/data/migration/source/memory-relay.ts";
import { RateLimiter } from "../../../node/data/transfer/rate-limiter.ts";
import { longFrameBuffer } from "../../../node/hypervisors/frame-buffers.ts";
import type { OutgoingMemory } from "../../../node/hypervisors/hypervisor.ts";
import { systemClock } from "../../../node/system/clock.ts";
import type { Channel } from "../../../node/transport/network.ts";
import type { Frame } from "../../../protocol/wire.ts";

const MIB = 1 << 20;

test.each([false, true])(
  "a frame is freed when all of it is taken, and queued messages keep its bytes (wide: %s)",
  async (isWide) => {
    const frames = [longFrameBuffer(), Buffer.alloc(MIB), longFrameBuffer()].map((frame) =>
      randomFillSync(frame),
    );
    const memory = Buffer.concat(frames);
    const relay = new MemoryRelay({ stream: Readable.from(frames) } as unknown as OutgoingMemory, {
      limiter: new RateLimiter(systemClock, []),
      onLost: () => undefined,
    });
    const queued: Uint8Array[] = [];
    const channel = { send: async (frame: Frame) => void queued.push(frame.at(-1)!) };
    await relay.produce();
    void relay.sendOn(channel as unknown as Channel, 0, undefined, {
      hasLanes: isWide,
      wideLanes: Number(isWide),
    });
    await setImmediate();
    relay.forget(3 * MIB - 1);
    expect(frames.map(({ length }) => length)).toEqual([0, MIB, MIB]);
    relay.forget(3 * MIB);
    expect(frames.map(({ length }) => length)).toEqual([0, MIB, 0]);
    expect(Buffer.concat(queued).equals(memory)).toBe(true);
    relay.stop();
  },
);

test("a lane's buffer is used again once its frame is compressed, and not if it is sent itself", async () => {
  const frames = [longFrameBuffer(), longFrameBuffer()];
  const relay = new MemoryRelay({ stream: Readable.from(frames) } as unknown as OutgoingMemory, {
    limiter: new RateLimiter(systemClock, []),
    onLost: () => undefined,
  });
  const given: Uint8Array[] = [];
  const packFirst = async (frame: Frame) => (given.push(frame.at(-1)!) === 1 ? [Buffer.alloc(100)] : frame);
  const channel = { send: async () => undefined } as unknown as Channel;
  await relay.produce();
  void relay.sendOn(channel, 0, packFirst, { hasLanes: true, wideLanes: 0 });
  await setImmediate();
  expect(given.map(({ length }) => length)).toEqual([0, MIB]);
  relay.stop();
});
