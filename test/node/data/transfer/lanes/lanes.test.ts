/** Tests channels with lanes between real networks on loopback. */

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { connect as connectTls, createServer as createTlsServer } from "node:tls";
import { generateKeyPair } from "@libp2p/crypto/keys";
import { generateCertificate } from "@libp2p/tls/utils";
import { afterEach, expect, test, vi } from "vitest";
import { HostLanes } from "../../../../../node/data/transfer/lanes/host-lanes.ts";
import { Lane } from "../../../../../node/data/transfer/lanes/lane.ts";
import { type LanePolicy, lanePolicy } from "../../../../../node/data/transfer/lanes/policy.ts";
import type { Transfer } from "../../../../../node/data/transfer/lanes/sending-channel.ts";
import { HEADER_BYTES, writeHeader } from "../../../../../node/data/transfer/lanes/wire.ts";
import { FaultPoints } from "../../../../../node/errors/fault-points.ts";
import { systemClock } from "../../../../../node/system/clock.ts";
import type { Channel, Connection } from "../../../../../node/transport/network.ts";
import { laneSumsOf, takeBuffer } from "../../../../../storage/blocks/lane-buffers.ts";
import { sumsOf } from "../../../../../storage/sums/block-sum.ts";
import { Hosts } from "../../../transport/hosts.ts";

const MIB = 1 << 20;
const DATA = randomBytes(MIB);
const LARGE: Transfer = { limiter: { bytesPerSecond: Infinity }, leftBytes: () => Infinity };
const forced = (count: number): LanePolicy => lanePolicy(2, String(count));
const hosts = new Hosts();
const used: HostLanes[] = [];

afterEach(async () => {
  vi.unstubAllEnvs();
  await hosts.stop();
  // No thread outlives its connection.
  for (const lanes of used.splice(0)) await expect.poll(() => lanes.count).toBe(0);
});

/** `far` is null for a host without lanes. */
async function twoHosts(near: LanePolicy, far: LanePolicy | null = near, stallTimeoutMs = 60_000) {
  const faults = new FaultPoints({ enabled: true });
  const start = async (policy: LanePolicy | null) => {
    const network = await hosts.start();
    const deps = { faults, stallTimeoutMs, clock: systemClock, cores: { count: 8 }, log: { info: () => {} } };
    const lanes = policy && new HostLanes({ ...deps, policy });
    if (lanes) used.push(lanes);
    await lanes?.serve(network);
    return { network, lanes };
  };
  const [a, b] = [await start(near), await start(far)];
  let accepted = Promise.withResolvers<[Channel, Connection]>();
  for (const { network } of [a, b]) await network.handle("/bulk/1", (...end) => accepted.resolve(end));
  const open = async ({ transfer = LARGE, receiverDials = false, linkBytesPerSecond = 1e9 } = {}) => {
    accepted = Promise.withResolvers();
    const [from, to] = receiverDials ? [b, a] : [a, b];
    const dialled = await from.network.dial(to.network.addresses()[0]!);
    const ends: [Channel, Connection][] = [[await dialled.open("/bulk/1"), dialled], await accepted.promise];
    if (receiverDials) ends.reverse();
    const [channel, connection] = ends[0]!;
    // The kernel's measurement depends on this machine's load.
    connection.pace = () => ({ bytesPerSecond: linkBytesPerSecond });
    const receiver = b.lanes?.receiving(...ends[1]!) ?? ends[1]![0];
    const sender = a.lanes!.sending(channel, connection, transfer);
    const frames = receiver.frames();
    const pass = async (count = 1): Promise<void> => {
      for (let left = count; left > 0; left--) {
        const [{ value }] = await Promise.all([frames.next(), sender.send(DATA)]);
        expect(DATA.equals(value)).toBe(true);
      }
    };
    return { sender, receiver, frames, connection, pass };
  };
  return { open, faults, near: a.lanes!, far: b.lanes! };
}

async function drain(frames: AsyncIterable<Uint8Array>, into: Buffer[] = []): Promise<Buffer[]> {
  for await (const frame of frames) into.push(Buffer.from(frame));
  return into;
}

test.each([false, true])(
  "long and short frames arrive in order; the receiver has dialled: %s",
  async (receiverDials) => {
    const { open, faults } = await twoHosts(forced(2));
    const { sender, frames, connection } = await open({ receiverDials });
    const sizes = [MIB, 0, 5000, 300_001, 22, 22, 70_000];
    const sent = Array.from({ length: 49 }, (_, at) => [
      Buffer.alloc(at % 3, at),
      DATA.subarray(at, at + sizes[at % 7]!),
    ]);
    faults.arm("lane-sending:stall:100:3");
    const [arrived] = await Promise.all([drain(frames), sender.sink(sent).then(() => connection.close())]);
    expect(arrived.map((frame, at) => frame.equals(Buffer.concat(sent[at]!)))).toEqual(sent.map(() => true));
    expect(sender.lanesMax).toBe(2);
    expect(sender.bytesSent).toBeGreaterThan(9 * MIB);
    expect(connection.bytesSent()).toBeLessThan(100_000);
  },
);

test("a wide frame arrives whole, also if it can no longer take a lane", async () => {
  let isUrgent = false;
  const { open } = await twoHosts(forced(1));
  const { sender, frames, pass } = await open({ transfer: { ...LARGE, isUrgent: () => isUrgent } });
  expect(sender.wideLanes).toBe(0);
  await pass();
  const wide = [Buffer.from("head"), randomBytes(4 * MIB)];
  for (isUrgent of [false, true, false]) {
    expect(sender.wideLanes).toBe(isUrgent ? 0 : 1);
    const [{ value }] = await Promise.all([frames.next(), sender.send(wide)]);
    expect(Buffer.concat(wide).equals(value)).toBe(true);
  }
});

test.each([1e6, 200e6])(
  "messages are not wide at %d B/s, where compression saves time",
  async (bytesPerSecond) => {
    const { open } = await twoHosts(forced(1));
    const { sender, pass } = await open({ transfer: { ...LARGE, limiter: { bytesPerSecond } } });
    await pass();
    expect([sender.hasLanes, sender.wideLanes]).toEqual([true, 0]);
  },
);

test("a buffer moves without a copy, and arrives with its sums; idle lanes end, and come again", async () => {
  const { open, near, far } = await twoHosts(forced(1));
  const { sender, frames, pass } = await open();
  const data = takeBuffer(MIB - 512).fill(DATA);
  const sums = sumsOf(data);
  await sender.send([Buffer.from("head"), data]);
  expect(data.length).toBe(0);
  expect(laneSumsOf((await frames.next()).value.subarray(4))).toEqual(sums);
  await expect.poll(() => near.count + far.count).toBe(0);
  await pass();
  expect(near.count).toBe(1);
});

test.each([
  { how: "cut", fault: "throw" },
  { how: "stalled", fault: "stall:600000" },
])("a lane that is $how ends the channel at both ends, and no later frame arrives", async ({ fault }) => {
  const { open, faults } = await twoHosts(forced(2), forced(2), 1500);
  const { sender, frames, pass } = await open();
  await pass();
  faults.arm(`lane-sending:${fault}`);
  for (const frame of [DATA, DATA, Buffer.from("later")]) sender.send(frame).catch(() => undefined);
  await expect(frames.next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
  await expect(sender.frames().next()).rejects.toMatchObject({ code: "NETWORK_LOST" });
  faults.arm("lane-sending:release");
});

test("the frame that a lane had when it was cut counts as sent", async () => {
  const { open, faults } = await twoHosts(forced(1));
  const { sender, pass } = await open();
  await pass();
  await expect.poll(() => sender.bytesSent).toBeGreaterThan(MIB);
  faults.arm("lane-sending:throw");
  await sender.send(DATA);
  await expect.poll(() => sender.bytesSent).toBeGreaterThan(2 * MIB);
});

test("a late frame loses: it does not arrive after its session has ended", async () => {
  const { open, far } = await twoHosts(forced(1));
  const { sender, receiver, frames } = await open();
  await sender.sink([DATA]);
  await expect.poll(() => far.count).toBe(0);
  receiver.abort(new Error("another session"));
  await expect(frames.next()).rejects.toThrow("another session");
});

test("a receiver that does not read holds the sender back, and that is no stall", async () => {
  const { open } = await twoHosts(forced(1), forced(1), 1500);
  const { sender, frames } = await open();
  const sending = sender.sink(Array.from({ length: 80 }, () => DATA));
  // The lane is retired when it has sent nothing for longer than the time limit.
  await expect.poll(() => sender.lanesMax === 1 && !sender.hasLanes).toBe(true);
  expect(sender.bytesSent).toBeLessThan(64 * MIB);
  expect(await drain(frames)).toHaveLength(80);
  await sending;
});

test("a lane is replaced before its key has encrypted too much", async () => {
  const { open } = await twoHosts({ ...forced(1), laneBytesMax: 2 * MIB });
  const { sender, pass } = await open();
  await pass(2);
  expect(sender.hasLanes).toBe(false);
  await pass();
  expect(sender.hasLanes).toBe(true);
});

test.each([
  { peer: "takes no lanes", far: null },
  { peer: "has no room for lanes", far: forced(0) },
])("frames stay on the stream if the peer $peer", async ({ far }) => {
  const { sender, pass } = await (await twoHosts(forced(2), far)).open();
  await pass(2);
  expect(sender.lanesMax).toBe(0);
});

test("no lane is opened for a slow link, a low limit, a small rest or urgent frames", async () => {
  const { open, near } = await twoHosts(lanePolicy(2));
  for (const options of [
    { linkBytesPerSecond: 120e6 },
    { transfer: { ...LARGE, limiter: { bytesPerSecond: 120e6 } } },
    { transfer: { ...LARGE, leftBytes: () => 200 * MIB } },
    { transfer: { ...LARGE, isUrgent: () => true } },
  ]) {
    await (await open(options)).pass(17);
    expect(near.count).toBe(0);
  }
});

test("a large transfer on a fast link gets lanes, until they have ended two sessions", async () => {
  const { open, faults, near } = await twoHosts(lanePolicy(2));
  for (let session = 0; session < 2; session++) {
    const { sender, pass } = await open();
    await pass(17);
    await expect.poll(() => sender.hasLanes).toBe(true);
    faults.arm("lane-sending:throw");
    await expect(pass()).rejects.toMatchObject({ code: "NETWORK_LOST" });
    await expect.poll(() => near.count).toBe(0);
  }
  await (await open()).pass(17);
  expect(near.count).toBe(0);
});

async function socketPair(): Promise<[Socket, Socket]> {
  const server = createServer({ pauseOnConnect: true }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const near = connect((server.address() as AddressInfo).port, "127.0.0.1");
  const [[far]] = await Promise.all([once(server, "connection"), once(near, "connect")]);
  server.close();
  return [near, far];
}

const KEYED = { key: randomBytes(32), stallTimeoutMs: 60_000 };

test("a lane with another lane's key is refused", async () => {
  const [near, far] = await socketPair();
  const sender = new Lane(near, { ...KEYED, role: "sender", key: randomBytes(32) });
  const receiver = new Lane(far, { ...KEYED, role: "receiver" });
  await expect(receiver.ready).rejects.toThrow(/binder/);
  await expect(sender.ready).rejects.toThrow();
});

test("a certificate does not replace the key, whatever the environment says", async () => {
  vi.stubEnv("NODE_TLS_REJECT_UNAUTHORIZED", "0");
  const [near, far] = await socketPair();
  createTlsServer(await generateCertificate(await generateKeyPair("Ed25519")), (tls) =>
    tls.on("error", () => {}).write("1"),
  ).emit("connection", far);
  // This is the first fault that OpenSSL finds with a certificate of libp2p.
  await expect(new Lane(near, { ...KEYED, role: "sender" }).ready).rejects.toThrow(/critical extension/);
});

test.each([
  { dataBytes: 4096, reason: /wrong checksum/ },
  { dataBytes: 4 * MIB + 1, reason: /a frame of/ },
])("a bad frame ends its lane, and is not passed on: $reason", async ({ dataBytes, reason }) => {
  const [socket, far] = await socketPair();
  const lane = new Lane(far, { ...KEYED, role: "receiver" });
  lane.onMessage = vi.fn();
  const pskCallback = () => ({ identity: "lane", psk: KEYED.key });
  const tls = connectTls({ socket, pskCallback, checkServerIdentity: () => undefined }).on("error", () => {});
  await once(tls, "data");
  const bytes = Buffer.alloc(HEADER_BYTES + 4096);
  writeHeader(bytes, { position: 0, headBytes: 0, dataBytes, buffer: bytes.buffer });
  tls.write(bytes);
  expect(await lane.exited).toMatch(reason);
  expect(lane.onMessage).not.toHaveBeenCalled();
});

test("a host keeps to its limit of lanes, and they end with their connection", async () => {
  const { open, far } = await twoHosts(forced(2), { ...forced(2), hostMax: 1 });
  const { sender, connection, pass } = await open();
  await pass();
  expect([sender.lanesMax, far.count]).toEqual([1, 1]);
  await connection.close();
  expect(sender.hasLanes).toBe(false);
  await expect.poll(() => far.count).toBe(0);
});
