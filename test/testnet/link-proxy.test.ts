import { once } from "node:events";
import { connect, createServer, type Server, type Socket } from "node:net";
import { buffer } from "node:stream/consumers";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { LinkProxy } from "../../testnet/harness/link-proxy.ts";

let server: Server;
let targetPort: number;
/** Connections that reached the target, oldest first. */
let arrived: Socket[];
let waiting: ((socket: Socket) => void)[];
let proxies: LinkProxy[];

beforeEach(async () => {
  arrived = [];
  waiting = [];
  proxies = [];
  server = createServer({ allowHalfOpen: true }, (socket) => {
    socket.on("error", () => undefined);
    arrived.push(socket);
    waiting.shift()?.(socket);
  });
  server.listen({ host: "127.0.0.1", port: 0 });
  await once(server, "listening");
  targetPort = (server.address() as { port: number }).port;
});

afterEach(async () => {
  await Promise.all(proxies.map((proxy) => proxy.stop()));
  for (const socket of arrived) socket.destroy();
  server.close();
  await once(server, "close");
});

async function startProxy(bytesPerSecondMax?: number): Promise<LinkProxy> {
  const proxy = new LinkProxy({
    targetPort,
    ...(bytesPerSecondMax === undefined ? {} : { bytesPerSecondMax }),
  });
  proxies.push(proxy);
  await proxy.start();
  return proxy;
}

async function dial(proxy: LinkProxy): Promise<Socket> {
  const socket = connect({ host: "127.0.0.1", port: proxy.port, allowHalfOpen: true });
  socket.on("error", () => undefined);
  await once(socket, "connect");
  return socket;
}

function arrival(): Promise<Socket> {
  return new Promise((resolve) => waiting.push(resolve));
}

async function dialThrough(proxy: LinkProxy): Promise<{ near: Socket; far: Socket }> {
  const coming = arrival();
  return { near: await dial(proxy), far: await coming };
}

const PATTERN = Buffer.from(Array.from({ length: 1 << 20 }, (_, index) => (index * 7 + (index >> 8)) & 0xff));

describe("link proxy", () => {
  it("a link carries every byte in both directions, in order, and counts them", async () => {
    const proxy = await startProxy();
    const { near, far } = await dialThrough(proxy);
    near.end(PATTERN);
    far.end("answer");
    const [there, back] = await Promise.all([buffer(far), buffer(near)]);
    expect(there.equals(PATTERN)).toBe(true);
    expect(back.toString()).toBe("answer");
    expect(proxy.bytes()).toEqual({ sent: PATTERN.length, received: 6 });
  });

  it("a link that is cut resets its connections and refuses new ones, and works again on the same port", async () => {
    const proxy = await startProxy();
    const { near, far } = await dialThrough(proxy);
    const ends = [near, far].map(
      (socket) => new Promise<void>((resolve) => socket.on("close", () => resolve())),
    );
    await proxy.cut();
    await Promise.all(ends);
    expect(proxy.connections).toBe(0);
    const port = proxy.port;
    const refused = connect({ host: "127.0.0.1", port });
    const [error] = (await once(refused, "error")) as [NodeJS.ErrnoException];
    expect(error.code).toBe("ECONNREFUSED");

    await proxy.heal();
    expect(proxy.port).toBe(port);
    const again = await dialThrough(proxy);
    again.near.end("here");
    expect((await buffer(again.far)).toString()).toBe("here");
  });

  it("a stalled link accepts connections but moves no data, and loses none when it works again", async () => {
    const proxy = await startProxy();
    const { near, far } = await dialThrough(proxy);
    near.write("before ");
    await once(far, "readable");
    expect(far.read().toString()).toBe("before ");

    await proxy.stall();
    near.end("during");
    const late = await dial(proxy);
    late.end("late");
    // Meanwhile, send data through another proxy, which is not stalled. When this data has arrived, the data in the
    // stalled proxy has had enough time to arrive, too, but must not have done so.
    const other = await startProxy();
    const witness = await dialThrough(other);
    witness.near.end("witness");
    expect((await buffer(witness.far)).toString()).toBe("witness");
    expect(far.read()).toBeNull();
    expect(arrived).toHaveLength(2);
    expect(proxy.bytes().sent).toBe("before ".length);

    const coming = arrival();
    await proxy.heal();
    expect((await buffer(far)).toString()).toBe("during");
    expect((await buffer(await coming)).toString()).toBe("late");
  });

  it("a link stops a sender whose peer does not read", async () => {
    const proxy = await startProxy();
    const { near, far } = await dialThrough(proxy);
    far.pause();
    const pump = (socket: Socket, mebibytes: number): Promise<void> =>
      new Promise((resolve) => {
        let written = 0;
        const more = (): void => {
          while (written < mebibytes) {
            written++;
            if (!socket.write(PATTERN)) return;
          }
          resolve();
        };
        socket.on("drain", more);
        more();
      });
    const full = pump(near, 64);
    // Meanwhile, send the same amount of data through another proxy, to a receiver that reads. All of it must arrive.
    const witness = await dialThrough(await startProxy());
    const taken = buffer(witness.far);
    await pump(witness.near, 64);
    witness.near.end();
    expect((await taken).length).toBe(64 * PATTERN.length);
    expect(proxy.bytes().sent).toBeLessThan((64 * PATTERN.length) / 2);
    far.resume();
    await full;
    near.destroy();
  });

  it("a link with a limit is not faster than the limit", async () => {
    const proxy = await startProxy(10 << 20);
    const { near, far } = await dialThrough(proxy);
    const startedAtMs = performance.now();
    near.end(Buffer.concat([PATTERN, PATTERN]));
    const there = await buffer(far);
    // At 10 MiB per second, the 2 MiB take 200 ms. The proxy does not wait after the last chunk, so a little less is
    // allowed.
    expect(performance.now() - startedAtMs).toBeGreaterThan(150);
    expect(there.length).toBe(2 * PATTERN.length);
  });
});
