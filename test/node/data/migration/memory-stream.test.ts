import { describe, expect, it, onTestFinished, vi } from "vitest";
import { IncomingStream } from "../../../../node/data/migration/destination/incoming-stream.ts";
import { MemoryRelay } from "../../../../node/data/migration/source/memory/memory-relay.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";
import type { IncomingMemory, OutgoingMemory } from "../../../../node/hypervisors/hypervisor.ts";
import type { Channel } from "../../../../node/transport/network.ts";
import { MemoryHub } from "../../transport/memory-network.ts";

const limiter = new RateLimiter({ nowMs: () => 0, wallMs: () => 0 }, []);

/** Makes the stream that a hypervisor would send. It contains `bytes`, in pieces of different sizes. */
function outgoing(bytes: Uint8Array): OutgoingMemory {
  async function* stream(): AsyncGenerator<Uint8Array> {
    for (let from = 0, step = 1; from < bytes.length; from += step, step = (step * 7 + 13) % 300_000) {
      yield bytes.subarray(from, Math.min(bytes.length, from + step));
    }
  }
  return {
    stream: stream(),
    onPass: () => undefined,
    freeze: async () => undefined,
    ended: async () => bytes.length,
    thaw: async () => undefined,
    cancel: async () => undefined,
  };
}

function incoming(): {
  memory: IncomingMemory;
  taken: Uint8Array[];
  whenLong(length: number): Promise<void>;
} {
  const taken: Uint8Array[] = [];
  let waiting: { length: number; resolve(): void } | undefined;
  const length = (): number => taken.reduce((sum, part) => sum + part.length, 0);
  return {
    taken,
    whenLong: (wanted) =>
      new Promise((resolve) => {
        if (length() >= wanted) resolve();
        else waiting = { length: wanted, resolve };
      }),
    memory: {
      write: async (data) => {
        taken.push(data.slice());
        if (waiting !== undefined && length() >= waiting.length) waiting.resolve();
      },
      loaded: async () => undefined,
      discard: async () => undefined,
    },
  };
}

let links = 0;

/**
 * Opens a channel between two hosts. Each channel has its own protocol, because a host has one handler per protocol.
 */
async function link(hub: MemoryHub): Promise<{ here: Channel; there: Channel }> {
  const protocol = `/m/${++links}`;
  const there = Promise.withResolvers<Channel>();
  await hub.at("b")!.handle(protocol, (channel) => there.resolve(channel));
  const connection = await hub.at("a")!.dial(hub.at("b")!.addresses()[0]!);
  return { here: await connection.open(protocol), there: await there.promise };
}

async function hosts(): Promise<MemoryHub> {
  const hub = new MemoryHub();
  for (const name of ["a", "b"]) await hub.join(name).start();
  return hub;
}

function pattern(length: number): Uint8Array {
  return Uint8Array.from({ length }, (_, index) => (index * 31 + (index >> 8)) & 255);
}

describe("when a guest's memory is sent", () => {
  it("a guest's memory arrives complete, even if the link is lost and opened again", async () => {
    const hub = await hosts();
    const bytes = pattern(3_000_000);
    const { memory, taken, whenLong } = incoming();
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: (offset) => relay.forget(offset) });
    const relay: MemoryRelay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    const produced = relay.produce();

    const first = await link(hub);
    void relay.sendOn(first.here, 0);
    const read = stream.read(first.there.frames());
    await whenLong(700_000);
    first.here.abort(new Error("cut"));
    await expect(read).rejects.toThrow();

    const second = await link(hub);
    void relay.sendOn(second.here, stream.taken);
    void stream.read(second.there.frames()).catch(() => undefined);
    await whenLong(bytes.length);
    await produced;
    relay.stop();
    expect(Buffer.concat(taken).equals(bytes)).toBe(true);
  });

  it("the next part is compressed while the last one is sent, but never overtakes it", async () => {
    const hub = await hosts();
    const bytes = pattern(600_000);
    const { memory, taken, whenLong } = incoming();
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: () => undefined });
    const relay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    const { here, there } = await link(hub);
    void stream.read(there.frames()).catch(() => undefined);
    const done: string[] = [];
    const passed = Promise.withResolvers<void>();
    const isOpen = Promise.withResolvers<void>();
    const busy: Channel = Object.create(here, {
      send: {
        value: async (frame: Uint8Array) => {
          if (done.push("send") === 3) passed.resolve();
          await isOpen.promise;
          await here.send(frame);
        },
      },
    });
    void relay.produce();
    void relay.sendOn(busy, 0, {
      pack: async (frame) => {
        if (done.push("compress") === 3) passed.resolve();
        return frame;
      },
    });
    await passed.promise;
    for (let turn = 0; turn < 1000; turn++) await Promise.resolve();
    expect(done.toSorted()).toEqual(["compress", "compress", "send"]);
    isOpen.resolve();
    await whenLong(bytes.length);
    relay.stop();
    expect(Buffer.concat(taken).equals(bytes)).toBe(true);
  });

  it("a long pass gets few reports, and after a pause one for each chunk", async () => {
    vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] });
    onTestFinished(() => void vi.useRealTimers());
    const reports: number[] = [];
    const { memory } = incoming();
    const stream = new IncomingStream(
      { attempt: 1, memory },
      { onTaken: (offset) => reports.push(offset >> 20) },
    );
    async function* chunks(): AsyncGenerator<Uint8Array> {
      for (let mib = 0; mib < 28; mib++) {
        if (mib === 26) vi.runOnlyPendingTimers();
        yield Buffer.concat(
          codec.encode({ type: "memory", offset: mib << 20, data: new Uint8Array(1 << 20) })[0]!,
        );
      }
    }
    await stream.read(chunks());
    expect(reports.slice(14)).toEqual([15, 16, 20, 24, 26, 27, 28]);
  });

  it("the destination reads one channel at a time: the latest", async () => {
    const hub = await hosts();
    const bytes = pattern(1000);
    const { memory, taken, whenLong } = incoming();
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: () => undefined });
    const send = (channel: Channel, from: number, to: number): Promise<void> =>
      channel.send(codec.encode({ type: "memory", offset: from, data: bytes.subarray(from, to) })[0]!);
    const [old, latest] = [await link(hub), await link(hub)];
    const oldRead = stream.read(old.there.frames());
    await send(old.here, 0, 400);
    await whenLong(400);
    const read = stream.read(latest.there.frames());
    await send(old.here, 400, 1000);
    await oldRead;
    expect(stream.taken).toBe(400);
    await send(latest.here, 300, 1000);
    await whenLong(1000);
    expect(Buffer.concat(taken).equals(bytes)).toBe(true);
    await latest.here.close();
    await read;
  });

  it("the hypervisor has to wait while the destination takes no memory", async () => {
    const bytes = pattern(24 << 20);
    const relay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    let done = false;
    const produced = relay.produce().then(() => {
      done = true;
    });
    // A piece needs at most one turn of the event loop. So if the relay has not ended after these turns, it is
    // waiting.
    for (let turn = 0; turn < 10_000; turn++) await Promise.resolve();
    expect(done).toBe(false);
    relay.forget(20 << 20);
    await produced;
    expect(done).toBe(true);
  });

  it("a guest's memory is sent in small pieces over a slow link", async () => {
    const hub = await hosts();
    const bytes = pattern(25_000);
    const { memory, taken, whenLong } = incoming();
    const slow = new RateLimiter({ nowMs: () => performance.now(), wallMs: () => 0 }, [
      { bytesPerSecond: 100_000 },
    ]);
    const relay: MemoryRelay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter: slow });
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: (offset) => relay.forget(offset) });
    const { here, there } = await link(hub);
    void relay.sendOn(here, 0);
    void stream.read(there.frames()).catch(() => undefined);
    await relay.produce();
    await whenLong(bytes.length);
    relay.stop();
    expect(Math.max(...taken.map((part) => part.length))).toBeLessThanOrEqual(10_000);
    expect(Buffer.concat(taken).equals(bytes)).toBe(true);
  });

  it("little of a guest's memory is in flight before a freeze, and as much as before after a thaw", async () => {
    const bytes = pattern(8 << 20);
    const relay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    const narrow = relay.narrow(new AbortController().signal);
    let done = false;
    const produced = relay.produce().then(() => {
      done = true;
    });
    for (let turn = 0; turn < 10_000; turn++) await Promise.resolve();
    // The relay has not measured the link, so `narrow` limits the memory in flight to 1 MiB. The hypervisor has to
    // wait with the rest of the stream.
    relay.forget(6 << 20);
    await narrow;
    for (let turn = 0; turn < 10_000; turn++) await Promise.resolve();
    expect(done).toBe(false);
    relay.widen();
    await produced;
    expect(done).toBe(true);
  });

  it("a freeze waits for memory in flight only if the guest still runs or the link is slow", async () => {
    const now = vi.spyOn(performance, "now");
    const bytes = pattern(8 << 20);
    const narrowed = async (takenInASecond: number): Promise<string> => {
      const source = { ...outgoing(bytes), isStopped: () => true };
      const relay = new MemoryRelay(source, { onLost: () => undefined, limiter });
      await relay.produce();
      now.mockReturnValue(1_000);
      relay.forget(0);
      now.mockReturnValue(2_000);
      relay.forget(takenInASecond);
      const narrow = relay.narrow(new AbortController().signal).then(() => "at once");
      const later = new Promise<string>((resolve) => setImmediate(() => resolve("waits")));
      const answer = await Promise.race([narrow, later]);
      relay.stop();
      return answer;
    };
    expect(await narrowed(7.5 * 2 ** 20)).toBe("at once");
    expect(await narrowed(1 << 20)).toBe("waits");
    now.mockRestore();
  });

  it("little memory is in flight once the guest may be stopped, and the freeze does not wait for that", async () => {
    const bytes = pattern(8 << 20);
    let isStopped = false;
    const source = { ...outgoing(bytes), isStopped: () => isStopped };
    const relay = new MemoryRelay(source, { onLost: () => undefined, limiter });
    // The relay has not measured the link, so from now on it keeps only 1 MiB and the hypervisor's last piece.
    relay.shorten();
    void relay.produce();
    for (let turn = 0; turn < 10_000; turn++) await Promise.resolve();
    expect(relay.leftBytes).toBeLessThan(2 << 20);
    const narrowed = relay.narrow(new AbortController().signal).then(() => "with the next piece");
    isStopped = true;
    relay.forget(relay.leftBytes - (512 << 10));
    const later = new Promise<string>((resolve) => setImmediate(() => resolve("later")));
    expect(await Promise.race([narrowed, later])).toBe("with the next piece");
    expect(relay.leftBytes).toBeGreaterThan(128 << 10);
    relay.stop();
  });

  it("even a little memory is acknowledged as soon as nothing follows", async () => {
    const hub = await hosts();
    const { memory } = incoming();
    const told = Promise.withResolvers<number>();
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: told.resolve });
    const { here, there } = await link(hub);
    void stream.read(there.frames()).catch(() => undefined);
    const relay = new MemoryRelay(outgoing(pattern(1000)), { onLost: () => undefined, limiter });
    void relay.sendOn(here, 0);
    await relay.produce();
    expect(await told.promise).toBe(1000);
    relay.stop();
    here.abort(new Error("over"));
  });

  it("a hypervisor that refuses a guest's memory is reported once", async () => {
    const hub = await hosts();
    const told: string[] = [];
    const { memory } = incoming();
    const refusing = { ...memory, write: () => Promise.reject(new Error("QEMU does not take it")) };
    const hooks = { onTaken: () => undefined, onLost: (error: Error) => told.push(error.message) };
    const stream = new IncomingStream({ attempt: 1, memory: refusing }, hooks);
    for (let attempt = 0; attempt < 2; attempt++) {
      const { here, there } = await link(hub);
      const relay = new MemoryRelay(outgoing(pattern(1000)), { onLost: () => undefined, limiter });
      void relay.produce();
      void relay.sendOn(here, 0);
      await expect(stream.read(there.frames())).rejects.toThrow("does not take it");
      relay.stop();
    }
    expect(told).toEqual(["QEMU does not take it"]);
  });

  it("the destination refuses a gap in a guest's memory, and skips what it has already", async () => {
    const hub = await hosts();
    const { memory, taken, whenLong } = incoming();
    const stream = new IncomingStream({ attempt: 1, memory }, { onTaken: () => undefined });
    const bytes = pattern(100_000);

    const first = await link(hub);
    const relay = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    void relay.produce();
    void relay.sendOn(first.here, 0);
    void stream.read(first.there.frames()).catch(() => undefined);
    await whenLong(bytes.length);

    // The source sends everything again from the start. The destination must skip what it already has.
    const second = await link(hub);
    const again = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    await again.produce();
    void again.sendOn(second.here, 0);
    const reread = stream.read(second.there.frames());
    await second.here.close();
    again.stop();
    await reread.catch(() => undefined);
    expect(Buffer.concat(taken).equals(bytes)).toBe(true);

    const { memory: empty } = incoming();
    const gap = new IncomingStream({ attempt: 1, memory: empty }, { onTaken: () => undefined });
    const third = await link(hub);
    const late = new MemoryRelay(outgoing(bytes), { onLost: () => undefined, limiter });
    await late.produce();
    late.forget(50_000);
    void late.sendOn(third.here, 50_000);
    await expect(gap.read(third.there.frames())).rejects.toThrow("PROTOCOL_BAD_FIELD");
    late.stop();
    relay.stop();
  });
});
