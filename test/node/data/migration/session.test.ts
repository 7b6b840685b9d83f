import { randomBytes } from "node:crypto";
import { Readable } from "node:stream";
import { expect, it, vi } from "vitest";
import { Session } from "../../../../node/data/migration/session.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { Packer } from "../../../../node/data/transfer/packing/packer.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import { SpareCores } from "../../../../node/system/spare-cores.ts";
import type { Channel } from "../../../../node/transport/network.ts";
import type { SourceMessage } from "../../../../protocol/messages.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

const clock = { nowMs: () => 0, wallMs: () => 0 };
const SLOW = { pace: () => ({ bytesPerSecond: 2_500_000 }) };

async function channels(): Promise<[Channel, Channel]> {
  const hub = new MemoryHub();
  const [a, b] = [hub.join("a"), hub.join("b")];
  await a.start();
  await b.start();
  const accepted = Promise.withResolvers<Channel>();
  await b.handle("/x/1", (channel) => accepted.resolve(channel));
  const channel = await (await a.dial(b.addresses()[0]!)).open("/x/1");
  return [channel, await accepted.promise];
}

it("compressed messages arrive as they were sent, also if an urgent one overtakes another", async () => {
  const [here, there] = await channels();
  const limiter = new RateLimiter(clock, []);
  const cores = new SpareCores(clock, async () => undefined);
  const packer = new Packer({ clock, cores, limiter, codec });
  packer.peerHas(["zstd", "zstd-stream"]);
  const source = new Session(
    here,
    { received: () => undefined, lost: () => undefined },
    { decoder: codec.decodeDestination(), pack: (frame, options) => packer.pack(frame, SLOW, options) },
  );
  const arrived: SourceMessage[] = [];
  const isOver = Promise.withResolvers<void>();
  const destination = new Session<SourceMessage>(
    there,
    {
      received: (message) => {
        if (arrived.push(message) === 4) isOver.resolve();
      },
      lost: isOver.reject,
    },
    { decoder: codec.decodeSource() },
  );
  void destination.read();

  const data = Buffer.concat([randomBytes(100_000), Buffer.alloc(100_000)]);
  const message = (offset: number): SourceMessage => ({ type: "memory", offset, data });
  source.sendLater(async () => message(1), "bulk");
  source.sendLater(async () => {
    // This message is compressed before the urgent one, but sent after it.
    source.sendLater(async () => message(3), "urgent");
    return message(2);
  }, "bulk");
  source.sendLater(async () => message(4), "bulk");
  await isOver.promise;
  expect(arrived).toEqual([1, 3, 2, 4].map((offset) => ({ ...message(offset), data: expect.anything() })));
  expect(arrived.every((each) => each.type === "memory" && data.equals(each.data))).toBe(true);
  source.end(new Error("done"));
});

it("a session ends if data was written over before it was sent", async () => {
  const [here, there] = await channels();
  const data = randomBytes(200_000);
  const source = new Session(
    here,
    { received: () => undefined, lost: () => undefined },
    {
      decoder: codec.decodeDestination(),
      pack: async (frame) => {
        data.fill(0, 100_000, 101_000);
        return frame;
      },
    },
  );
  const lost = vi.fn();
  const destination = new Session<SourceMessage>(
    there,
    { received: () => expect.unreachable(), lost },
    { decoder: codec.decodeSource() },
  );
  source.sendLater(async () => ({ type: "memory", offset: 0, data }), "bulk");
  await destination.read();
  expect(lost).toHaveBeenCalledExactlyOnceWith(
    expect.objectContaining({ detail: { code: "PROTOCOL_BAD_CHECKSUM", message: "memory" } }),
  );
  source.end(new Error("done"));
});

it("several frames are compressed at once, and sent in their order", async () => {
  const [here, there] = await channels();
  const packings: (() => void)[] = [];
  const source = new Session(
    here,
    { received: () => undefined, lost: () => undefined },
    {
      decoder: codec.decodeDestination(),
      aheadMax: () => 3,
      pack: (frame) => new Promise((resolve) => packings.push(() => resolve(frame))),
    },
  );
  source.send({ type: "memory", offset: 0, data: new Uint8Array(1) });
  for (const offset of [1, 2, 3])
    source.sendLater(async () => ({ type: "memory", offset, data: new Uint8Array(1) }), "bulk");
  await vi.waitFor(() => expect(packings).toHaveLength(3));
  for (const finish of packings.toReversed()) finish();
  void source.finish();
  const decoder = codec.decodeSource();
  const messages = (await Readable.from(there.frames()).toArray()).map((frame) => decoder.decode(frame));
  expect(messages).toMatchObject([0, 1, 2, 3].map((offset) => ({ offset })));
});

it("messages that are read at the same time are packed in their order", async () => {
  const [here] = await channels();
  const packed: number[] = [];
  const source = new Session(
    here,
    { received: () => undefined, lost: () => undefined },
    {
      decoder: codec.decodeDestination(),
      aheadMax: () => 3,
      pack: async (frame) => {
        packed.push(frame.at(-1)!.length);
        return frame;
      },
    },
  );
  const lastIsRead = Promise.withResolvers<void>();
  for (const length of [1, 2, 3, 4]) {
    source.sendLater(async () => {
      if (length === 2) await lastIsRead.promise;
      if (length === 4) setImmediate(lastIsRead.resolve);
      return { type: "memory", offset: 0, data: new Uint8Array(length) };
    }, "bulk");
  }
  await source.drained();
  expect(packed).toEqual([1, 2, 3, 4]);
});
