/** Tests how a data connection reads bulk data: into large buffers, of which the frames are views. */

import { randomBytes } from "node:crypto";
import { afterEach, expect, test } from "vitest";
import type { Channel } from "../../../node/transport/network.ts";
import { SEED, seeded } from "../../seeded.ts";
import { Hosts } from "./hosts.ts";

console.info(`tls-reading.test: SEED=${SEED}`);
const DATA = randomBytes(2 << 20);
const hosts = new Hosts();
afterEach(() => hosts.stop());

async function framesOf(channel: Channel): Promise<Uint8Array[]> {
  const frames: Uint8Array[] = [];
  for await (const frame of channel.frames()) frames.push(frame);
  return frames;
}

/** Sends each list of frames on a channel of its own, all at once on one connection. Returns the frames that arrive. */
async function arriving(lists: readonly (readonly Buffer[])[]): Promise<Uint8Array[][]> {
  const [here, there] = await Promise.all([hosts.start(), hosts.start({ hasPipelines: false })]);
  const connection = await here.dial(there.addresses()[0]!);
  return Promise.all(
    lists.map(async (frames, index) => {
      const opened = Promise.withResolvers<Channel>();
      await there.handle(`/frames/${index}`, (channel) => opened.resolve(channel));
      const channel = await connection.open(`/frames/${index}`);
      const reading = opened.promise.then(framesOf);
      for (const frame of frames) await channel.send(frame);
      await channel.close();
      return reading;
    }),
  );
}

test("frames of any size stay whole while later ones arrive, also beside another channel", async () => {
  const random = seeded(SEED);
  const frameOf = (length: number): Buffer =>
    DATA.subarray(Math.floor(random() * 2 ** 20)).subarray(0, length);
  // With its two headers, a frame of 65,520 bytes fills its last TLS record exactly.
  const sizes = [0, 1, 65_520, 1 << 20, 1 << 18];
  const sizeAt = (at: number): number => sizes[at % 8] ?? Math.floor(2 ** (20 * random()));
  const lists = [0, 1].map(() => Array.from({ length: 43 }, (_, at) => frameOf(sizeAt(at))));
  const arrived = await arriving(lists);
  for (const [index, frames] of lists.entries()) {
    expect(frames.map((frame, at) => frame.equals(arrived[index]![at]!))).toEqual(frames.map(() => true));
  }
});

test("long frames are not copied after their decryption, and short ones keep no large buffer alive", async () => {
  const frames = Array.from({ length: 64 }, (_, at) => DATA.subarray(0, at % 2 === 0 ? 1 << 18 : 100));
  const [arrived] = await arriving([frames]);
  const inLarge = arrived!.filter(({ buffer }) => buffer.byteLength > 1 << 20);
  expect(new Set(inLarge.map(({ length }) => length))).toEqual(new Set([1 << 18]));
});
