import { randomFillSync } from "node:crypto";
import { Readable } from "node:stream";
import { expect, test, vi } from "vitest";
import { MemoryRelay } from "../../../../../../node/data/migration/source/memory/memory-relay.ts";
import { RateLimiter } from "../../../../../../node/data/transfer/rate-limiter.ts";
import type { OutgoingMemory } from "../../../../../../node/hypervisors/hypervisor.ts";
import { systemClock } from "../../../../../../node/system/clock.ts";
import { channelPair } from "../../../../../../node/transport/channel-pair.ts";
import { takeBuffer } from "../../../../../../storage/blocks/bulk-buffers.ts";

const MIB = 1 << 20;

async function relayOf(frames: Uint8Array[]) {
  const relay = new MemoryRelay({ stream: Readable.from(frames) } as unknown as OutgoingMemory, {
    limiter: new RateLimiter(systemClock, []),
    onLost: () => undefined,
  });
  await relay.produce();
  const [here, there] = channelPair("memory", [{ host: "alpha" }, { host: "beta" }]);
  return { relay, here, arriving: there.frames() };
}

test("a frame's buffer is used again when all of it is taken, and not when it is sent", async () => {
  const frames = [takeBuffer(MIB), Buffer.alloc(MIB), takeBuffer(MIB)];
  const { relay, here, arriving } = await relayOf(frames);
  void relay.sendOn(here, 0);
  for (const _frame of frames) await arriving.next();
  relay.forget(3 * MIB - 1);
  await vi.waitFor(() => expect(frames.map(({ length }) => length)).toEqual([0, MIB, MIB]));
  relay.forget(3 * MIB);
  await vi.waitFor(() => expect(frames.map(({ length }) => length)).toEqual([0, MIB, 0]));
  relay.stop();
});

test("frames are compressed at once, and keep their order and bytes although an old link delivers them meanwhile", async () => {
  const frames = [1, 2, 3].map(() => randomFillSync(takeBuffer(MIB)));
  const copies = frames.map((frame) => Buffer.from(frame));
  const { relay, here, arriving } = await relayOf(frames);
  const packings: (() => void)[] = [];
  const ends: number[] = [];
  void relay.sendOn(here, 0, {
    aheadMax: () => 3,
    pack: (frame) => new Promise((resolve) => packings.push(() => resolve(frame))),
    onPacked: (_bytes, end) => ends.push(end / MIB),
  });
  await vi.waitFor(() => expect(packings).toHaveLength(3));
  relay.forget(3 * MIB);
  for (const finish of packings.toReversed()) finish();
  for (const copy of copies) expect(copy.equals((await arriving.next()).value.subarray(-MIB))).toBe(true);
  expect(ends).toEqual([1, 2, 3]);
  relay.stop();
});
