import type { Stream, StreamMuxer } from "@libp2p/interface";
import { multiaddrConnectionPair } from "@libp2p/utils";
import { yamux } from "@libp2p/yamux";
import { afterEach, expect, test } from "vitest";
import { boundedYamux } from "../../../node/transport/bounded-yamux.ts";
import { STREAM_WINDOW_SIZE } from "../../../node/transport/libp2p-network.ts";
import { Hosts } from "./hosts.ts";

const PROTOCOL = "/test/thrift/1.0.0";
const hosts = new Hosts();
afterEach(() => hosts.stop());

test("a receiver sends no window update after each small frame, but renews the window before it is used up", async () => {
  const host = await hosts.start({ role: "control" });
  let received = 0;
  let onFrame = (): void => {};
  await host.handle(PROTOCOL, async (channel) => {
    for await (const frame of channel.frames()) {
      received += frame.byteLength;
      onFrame();
    }
    await channel.close();
  });
  const relay = await hosts.relay(host);
  const dialler = await hosts.start({ role: "control" });
  const connection = await dialler.dial(relay.address);
  const channel = await connection.open(PROTOCOL);
  const deliver = async (size: number): Promise<void> => {
    const arrived = new Promise<void>((resolve) => {
      onFrame = resolve;
    });
    await channel.send(new Uint8Array(size));
    await arrived;
  };
  await deliver(100);
  const before = relay.bytesBack;
  for (let count = 0; count < 200; count++) await deliver(100);
  expect(relay.bytesBack - before).toBeLessThan(200);

  const wanted = 3 * STREAM_WINDOW_SIZE;
  for (received = 0; received < wanted; ) await deliver(64 << 10);
  expect(received).toBeGreaterThanOrEqual(wanted);
  await channel.close();
});

test.each([
  { isFar: true, windowSize: 4 << 20 },
  { isFar: false, windowSize: 1 << 20 },
])("much data from far away gets a larger window, also from an older host (far: $isFar)", async (example) => {
  const streamOptions = {
    initialStreamWindowSize: 1 << 20,
    maxStreamWindowSize: 1 << 20,
    maxReadBufferLength: 8 << 20,
  };
  const init = { enableKeepAlive: false, streamOptions };
  const bounds = { frameSizeMax: 1 << 20, farWindowSize: 4 << 20, isFar: () => example.isFar };
  const [here, there] = multiaddrConnectionPair();
  const older = yamux(init)().createStreamMuxer(here) as StreamMuxer;
  const newer = boundedYamux(init, bounds)().createStreamMuxer(there);
  const opened = new Promise<Stream>((resolve) => {
    newer.addEventListener("stream", ({ detail }) => resolve(detail), { once: true });
  });
  const sending = await older.createStream();
  const receiving = await opened;
  let received = 0;
  let onData = (): void => {};
  receiving.addEventListener("message", ({ data }) => {
    received += data.byteLength;
    onData();
  });
  for (let sent = 0; sent < 3 << 20; ) {
    sent += 1 << 18;
    const arrived = new Promise<void>((resolve) => {
      onData = () => received === sent && resolve();
    });
    sending.send(new Uint8Array(1 << 18));
    await arrived;
  }
  receiving.pause();
  sending.send(new Uint8Array(6 << 20));
  await expect.poll(() => (6 << 20) - sending.writeBufferLength).toBeGreaterThan(example.windowSize * 0.7);
  expect((6 << 20) - sending.writeBufferLength).toBeLessThanOrEqual(example.windowSize);
  here.abort(new Error("the test is over"));
});
