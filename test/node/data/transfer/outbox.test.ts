import { describe, expect, it } from "vitest";
import { Outbox } from "../../../../node/data/transfer/outbox.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import type { Channel } from "../../../../node/transport/network.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

async function channelPair(): Promise<{ here: Channel; there: Channel }> {
  const hub = new MemoryHub();
  const [a, b] = [hub.join("a"), hub.join("b")];
  await a.start();
  await b.start();
  const there = Promise.withResolvers<Channel>();
  await b.handle("/x/1", (channel) => there.resolve(channel));
  const connection = await a.dial(b.addresses()[0]!);
  return { here: await connection.open("/x/1"), there: await there.promise };
}

async function received(channel: Channel, count: number): Promise<string[]> {
  const texts: string[] = [];
  for await (const frame of channel.frames()) {
    texts.push(new TextDecoder().decode(frame));
    if (texts.length === count) break;
  }
  return texts;
}

const frame = (text: string): Uint8Array[] => [new TextEncoder().encode(text)];

describe("when messages wait to be sent", () => {
  it("queued messages are sent in their order, but an urgent one goes before all that wait", async () => {
    const { here, there } = await channelPair();
    const outbox = new Outbox(here, { onError: (error) => expect.fail(String(error)) });
    const gate = Promise.withResolvers<void>();
    outbox.push(async () => {
      await gate.promise;
      return [frame("first")];
    });
    outbox.push(() => [frame("pushed")]);
    outbox.push(() => [frame("pulled")], "urgent");
    gate.resolve();
    expect(await received(there, 3)).toEqual(["first", "pulled", "pushed"]);
  });

  it("a question is sent before the blocks that wait, but after all other messages", async () => {
    const { here, there } = await channelPair();
    const outbox = new Outbox(here, { onError: (error) => expect.fail(String(error)) });
    const gate = Promise.withResolvers<void>();
    outbox.push(async () => {
      await gate.promise;
      return [frame("first")];
    });
    outbox.push(() => [frame("early blocks")], "bulk");
    outbox.push(() => [frame("ladder")]);
    for (const text of ["blocks", "more blocks"]) outbox.push(() => [frame(text)], "bulk");
    for (const text of ["question", "next question"]) outbox.push(() => [frame(text)], "question");
    gate.resolve();
    const order = ["first", "early blocks", "ladder", "question", "next question", "blocks", "more blocks"];
    expect(await received(there, order.length)).toEqual(order);
  });

  it("an urgent message does not wait for the limit of the bandwidth, nor behind a message that does", async () => {
    const { here, there } = await channelPair();
    const now = (): number => performance.now();
    const limiter = new RateLimiter({ nowMs: now, wallMs: now }, [{ bytesPerSecond: 1 }]);
    const outbox = new Outbox(here, { limiter, onError: (error) => expect.fail(String(error)) });
    outbox.push(() => [frame("blocks that take minutes")], "bulk");
    outbox.push(() => [frame("early pull")], "urgent");
    expect(await received(there, 1)).toEqual(["early pull"]);
    outbox.push(() => [frame("late pull")], "urgent");
    expect(await received(there, 1)).toEqual(["late pull"]);
    limiter.change([]);
    expect(await received(there, 1)).toEqual(["blocks that take minutes"]);
  });

  it("a queued message is made only when its turn has come", async () => {
    const { here, there } = await channelPair();
    const outbox = new Outbox(here, { onError: (error) => expect.fail(String(error)) });
    const gate = Promise.withResolvers<void>();
    let content = "old";
    outbox.push(async () => {
      await gate.promise;
      return [frame("first")];
    });
    outbox.push(() => [frame(content)]);
    content = "new";
    gate.resolve();
    expect(await received(there, 2)).toEqual(["first", "new"]);
  });

  it("one queued message is made while another one is sent, and no further one", async () => {
    const { here, there } = await channelPair();
    const outbox = new Outbox(here, { onError: (error) => expect.fail(String(error)) });
    const made: number[] = [];
    const large = new Uint8Array(1 << 20);
    // Add more messages than the channel accepts before it waits for its reader.
    for (let item = 0; item < 100; item++) {
      outbox.push(() => {
        made.push(item);
        return [[large]];
      });
    }
    for (let turn = 0; turn < 1000; turn++) await Promise.resolve();
    const ahead = made.length;
    expect(ahead).toBeLessThan(100);
    outbox.push(() => [frame("pulled")], "urgent");
    const lengths: number[] = [];
    for await (const { length } of there.frames()) if (lengths.push(length) === 101) break;
    // The urgent message must come after the one that was being sent, but before the one that was already built as
    // the next.
    expect(lengths.indexOf(6)).toBe(ahead - 1);
  });

  it("a lost channel is reported once, and no message is made after that", async () => {
    const { here } = await channelPair();
    const errors: unknown[] = [];
    const outbox = new Outbox(here, { onError: (error) => errors.push(error) });
    here.abort(new Error("cut"));
    outbox.push(() => [frame("a")]);
    await outbox.drained();
    let made = false;
    outbox.push(() => {
      made = true;
      return [frame("b")];
    });
    await outbox.drained();
    expect(errors).toHaveLength(1);
    expect(made).toBe(false);
  });
});
