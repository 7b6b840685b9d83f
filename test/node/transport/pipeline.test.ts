/** Tests what is special about a pipeline. `libp2p-network.test.ts` shows that it keeps the promises of any network. */

import { randomBytes, randomFillSync } from "node:crypto";
import { once } from "node:events";
import { readdirSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { Readable } from "node:stream";
import { createServer as createTlsServer } from "node:tls";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { afterEach, expect, onTestFinished, test, vi } from "vitest";
import { watchForStall } from "../../../node/data/transfer/stall-watch.ts";
import type { Libp2pNetworkOptions } from "../../../node/transport/libp2p-network.ts";
import type { Channel } from "../../../node/transport/network.ts";
import { WINDOW_BYTES } from "../../../node/transport/pipeline/flow.ts";
import { LinkLimit, wasFull } from "../../../node/transport/pipeline/link-limit.ts";
import { encodeHeader, KIND, Pipeline } from "../../../node/transport/pipeline/pipeline.ts";
import { PoolTls } from "../../../node/transport/pipeline/pool-tls.ts";
import { setRoundTripBeyond } from "../../../node/transport/socket-options.ts";
import { makeCredentials } from "../../../node/transport/tls-certificate.ts";
import { recycle, takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";
import { Hosts } from "./hosts.ts";

const MIB = 1 << 20;
const PROTOCOL = "/test/pipeline/1.0.0";
const hosts = new Hosts();
afterEach(() => hosts.stop());

async function linked(dialler: Partial<Libp2pNetworkOptions> = {}, listener: typeof dialler = {}) {
  const prologueBytes = randomBytes(32);
  const [a, b] = [
    await hosts.start({ prologueBytes, ...dialler }),
    await hosts.start({ prologueBytes, ...listener }),
  ];
  const accepted = Promise.withResolvers<Channel>();
  await b.handle(PROTOCOL, accepted.resolve);
  const relay = await hosts.relay(b);
  const connection = await a.dial(relay.address);
  return { a, relay, connection, here: await connection.open(PROTOCOL), there: await accepted.promise };
}

async function socketPair(): Promise<[Socket, Socket]> {
  const server = createServer({ pauseOnConnect: true }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const client = connect((server.address() as AddressInfo).port, "127.0.0.1").pause();
  const [[accepted]] = await Promise.all([once(server, "connection"), once(client, "connect")]);
  server.close();
  onTestFinished(() => void [client.destroy(), accepted.destroy()]);
  return [client, accepted];
}

async function sessions(keys = Array(2).fill(randomBytes(32))) {
  const sockets = await socketPair();
  const client = new PoolTls(sockets[0], { role: "client", key: keys[0] });
  const server = new PoolTls(sockets[1], { role: "server", key: keys[1] });
  onTestFinished(() => void [client.close(), server.close()]);
  const last = client.exchange(server.exchange(client.exchange()));
  return { client, server, sockets, ready: Promise.all([client.useSocket(last), server.useSocket()]) };
}

test.each([
  [{}, {}, true],
  [{ hasPipelines: false }, {}, false],
  [{}, { hasPipelines: false }, false],
])(
  "hosts with %o and %o have a pipeline: %s; a sent buffer may be used again",
  async (dialler, listener, has) => {
    const { connection, here, there } = await linked(dialler, listener);
    expect([connection.hasPipeline, there.hasPipeline]).toEqual([has, has]);
    const frames = there.frames();
    for (let count = 0; count < 12; count++) {
      const data = randomFillSync(takeBuffer(MIB));
      const whole = Buffer.concat([Buffer.from("head"), data]);
      await here.send([Buffer.from("head"), data]);
      recycle(data);
      takeBuffer(MIB).fill(0);
      const frame: Uint8Array = (await frames.next()).value;
      expect(whole.equals(frame)).toBe(true);
      if (has) expect(linuxCalls()!.addressOf(frame.subarray(4)) % 4096n).toBe(0n);
    }
  },
);

test("a receiver that has paused holds the sender back, and that is no stall", async () => {
  const { connection, here, there } = await linked();
  const sent = here.sink(Array(24).fill(Buffer.alloc(MIB)));
  await vi.waitFor(() => expect(connection.bytesSent()).toBeGreaterThan(WINDOW_BYTES), { timeout: 20_000 });
  const onStall = vi.fn();
  const watch = watchForStall(connection, { stallTimeoutMs: 5_000, onStall });
  for (let ping = 0; ping < 3; ping++) await connection.ping();
  await watch.stop();
  expect(onStall).not.toHaveBeenCalled();
  expect(connection.bytesSent()).toBeLessThan(WINDOW_BYTES + 2 * MIB);
  expect(await Readable.from(there.frames()).toArray()).toHaveLength(24);
  await sent;
});

test("links that hang hold no thread, and their ends leave no descriptor", async () => {
  const openFiles = (): number => readdirSync("/proc/self/fd").length;
  await linked();
  await hosts.stop();
  const before = openFiles();
  const links = [];
  // Node's pool has four threads here.
  for (let count = 0; count < 5; count++) {
    const link = await linked();
    link.relay.freeze();
    links.push({ ...link, sent: link.here.sink(Array(24).fill(Buffer.alloc(MIB))).catch((error) => error) });
  }
  const { here, there } = await linked();
  await here.sink([Buffer.alloc(MIB)]);
  expect(await Readable.from(there.frames()).toArray()).toHaveLength(1);
  for (const { relay, sent } of links) {
    relay.reset();
    expect(await sent).toMatchObject({ code: "NETWORK_LOST" });
  }
  await hosts.stop();
  await vi.waitFor(() => expect(openFiles()).toBeLessThanOrEqual(before));
});

test("bytes count as received before their long frame is complete", async () => {
  const { client, server, ready } = await sessions();
  await ready;
  server.read(Buffer.alloc(MIB))?.catch(() => undefined);
  for (let piece = 0; piece < 3; piece++) {
    const before = server.bytesReceived;
    await client.write(Buffer.alloc(1000));
    await client.flush();
    await vi.waitFor(() => expect(server.bytesReceived).toBeGreaterThan(before + 1000));
  }
});

test("a key is replaced before it has encrypted too much, while both ends send", async () => {
  const { client, server, ready } = await sessions();
  await ready;
  const data = randomBytes(MIB);
  const exchange = async (from: PoolTls, to: PoolTls): Promise<void> => {
    const read = async (): Promise<void> => {
      const room = Buffer.alloc(MIB);
      for (let count = 0; count < 16; count++) {
        await to.read(room);
        expect(room.equals(data)).toBe(true);
      }
    };
    const write = async (): Promise<void> => {
      for (let count = 0; count < 16; count++) await from.write(data);
      await from.flush();
    };
    await Promise.all([read(), write()]);
  };
  const first = client.bytesSent;
  await exchange(client, server);
  const second = client.bytesSent;
  client.keyBytesMax = server.keyBytesMax = MIB;
  await Promise.all([exchange(client, server), exchange(server, client)]);
  // Each change of the key is one more record.
  expect(client.bytesSent - second).toBeGreaterThanOrEqual(second - first + 16 * 22);
});

test("a pipeline with another key is refused", async () => {
  await expect((await sessions([randomBytes(32), randomBytes(32)])).ready).rejects.toThrow();
});

test("a certificate does not replace a pipeline's key", async () => {
  const [ours, theirs] = await socketPair();
  const server = createTlsServer(await makeCredentials(await generateKeyPair("Ed25519")));
  server.on("tlsClientError", () => {}).emit("connection", theirs);
  const client = new PoolTls(ours, { role: "client", key: randomBytes(32) });
  onTestFinished(() => client.close());
  await expect(client.useSocket()).rejects.toThrow();
});

test("a changed byte on the wire ends the pipeline", async () => {
  const { server, sockets, ready } = await sessions();
  await ready;
  sockets[0].write(Buffer.concat([Buffer.of(23, 3, 3, 0, 40), randomBytes(40)]));
  await expect(async () => server.read(Buffer.alloc(1))).rejects.toThrow();
});

const frameOf = (stream: number, length: number) => [
  encodeHeader({ kind: KIND.frame, stream, length }),
  Buffer.alloc(length),
];

test.each([
  ["an unknown kind", () => [encodeHeader({ kind: 9, stream: 1, length: 0 })], "unknown kind"],
  [
    "a huge frame",
    () => [encodeHeader({ kind: KIND.frame, stream: 1, length: 2 ** 31 })],
    "announced a frame",
  ],
  ["more than its window", () => Array(10).fill(frameOf(1, MIB)).flat(), "window"],
  ["endless empty frames", () => [Buffer.concat(Array(40_000).fill(frameOf(1, 0)[0]))], "window"],
  [
    "much on unknown streams",
    () => Array.from({ length: 20 }, (_, n) => frameOf(n + 2, MIB)).flat(),
    "not open",
  ],
])("a peer that sends %s is cut", async (_what, partsOf, reason) => {
  const { client, server, sockets, ready } = await sessions();
  await ready;
  const pipeline = new Pipeline(sockets[1], server);
  pipeline.claim(1);
  const ended = new Promise((resolve) => pipeline.run({ muxerData: () => {}, ended: resolve }));
  const send = async (): Promise<void> => {
    for (const part of partsOf()) await client.write(part);
    await client.flush();
  };
  send().catch(() => undefined);
  expect(await ended).toMatchObject({ message: expect.stringContaining(reason) });
});

test.each([
  ["the sender waits for it", { waitedMs: 35, busyMs: 40 }, true],
  ["the sender seldom waits", { waitedMs: 5, busyMs: 40 }, false],
  ["only the event loop was late", { waitedMs: 35, busyMs: 8 }, false],
  ["a near receiver is busy", { waitedMs: 35, busyMs: 40, heldByPeerMs: 30 }, false],
])("whether the link is the limit if %s", (_when, totals, isFull) => {
  const from = { atMs: 0, bytesAcked: 0, waitedMs: 0, busyMs: 0, heldByPeerMs: 0 };
  expect(wasFull(from, { ...from, atMs: 40, ...totals })).toBe(isFull);
});

test.each([
  ["another site", 20, true],
  ["the same site", 0, false],
])(
  "a link to %s, for which the sender never waits, stays the limit: %s",
  async (_where, roundTripMs, isLimit) => {
    const [socket] = await socketPair();
    setRoundTripBeyond(socket, roundTripMs);
    vi.useFakeTimers({ toFake: ["performance"] });
    onTestFinished(() => void vi.useRealTimers());
    const limit = new LinkLimit(socket);
    for (let second = 0; second < 5; second++) {
      vi.advanceTimersByTime(1000);
      limit.look(0);
    }
    expect(limit.bytesPerSecond !== undefined).toBe(isLimit);
  },
);

test("a connection is idle until the kernel holds data back", async () => {
  const { relay, connection, here } = await linked();
  await expect.poll(() => connection.isIdle?.()).toBe(true);
  relay.freeze();
  const send = async () => {
    for (;;) await here.send([randomBytes(MIB)]);
  };
  send().catch(() => undefined);
  await expect.poll(() => connection.isIdle?.()).toBe(false);
});
