import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { Socket, type SocketConstructorOpts } from "node:net";
import { afterEach, beforeEach, expect, it } from "vitest";
import { descriptorCalls, descriptorOf } from "../../../node/system/descriptors.ts";
import { pump } from "../../../node/system/socket-pump.ts";

let ours: Socket;
let peer: Socket;

beforeEach(() => {
  const [one, other] = descriptorCalls()!.pair();
  ours = new Socket({ fd: one, pauseOnCreate: true } as SocketConstructorOpts);
  peer = new Socket({ fd: other });
});

afterEach(() => {
  ours.destroy();
  peer.destroy();
});

it("one read takes more than the socket holds, and leaves the rest to Node", async () => {
  const bytes = randomBytes(2 << 20);
  const room = Buffer.alloc(1 << 20);
  const reading = pump(ours, room, 999);
  peer.end(bytes);
  expect(await reading).toBe(room.length);
  expect(Buffer.concat([room, ...(await ours.toArray())]).equals(bytes)).toBe(true);
});

it("a silence ends the read, and the socket cannot block the event loop afterwards", async () => {
  const flags = () => /flags:.*/.exec(readFileSync(`/proc/self/fdinfo/${descriptorOf(ours)}`, "utf8"))![0];
  const before = flags();
  peer.write("few");
  expect(await pump(ours, Buffer.alloc(100), 1)).toBe(3);
  expect(await pump(ours, Buffer.alloc(100), 1)).toBe(0);
  expect(flags()).toBe(before);
});

it("a socket that is destroyed during a read is closed after it", async () => {
  const reading = pump(ours, Buffer.alloc(4), 999);
  ours.destroy();
  peer.write("last");
  const ended = once(peer.resume(), "end");
  expect(await reading).toBe(4);
  await ended;
  expect(await pump(ours, Buffer.alloc(4), 999)).toBe(0);
});
