/** Makes, sends, collects and compares the frames with which channels are tested. */

import { createHash } from "node:crypto";
import type { Channel, Connection } from "../../node/transport/network.ts";

export async function collect(
  channel: Channel,
  onFrame?: (frame: Uint8Array) => void,
): Promise<Uint8Array[]> {
  const frames: Uint8Array[] = [];
  for await (const frame of channel.frames()) {
    onFrame?.(frame);
    frames.push(frame);
  }
  return frames;
}

/** Returns the promise. Prevents Node from reporting an unhandled rejection before the test awaits the promise. */
export function awaited<T>(promise: Promise<T>): Promise<T> {
  promise.catch(() => undefined);
  return promise;
}

export const STALL_FRAME_SIZE = 256 << 10;

/**
 * Sends frames until a frame has to wait because the other side does not read. To recognise this, each send is raced
 * against two pings. A ping arrives after all data that was sent before it. So if both pings have returned and the
 * frame still waits, it waits for the reader, not for the link.
 */
export async function sendUntilStalled(
  channel: Channel,
  connection: Connection,
): Promise<{ acceptedBytes: number; waiting: Promise<void> }> {
  const frame = new Uint8Array(STALL_FRAME_SIZE);
  for (let acceptedBytes = 0; ; acceptedBytes += frame.byteLength) {
    const waiting = channel.send(frame);
    const stalled = connection
      .ping()
      .then(() => connection.ping())
      .then(() => true);
    if (await Promise.race([waiting.then(() => false), stalled])) {
      return { acceptedBytes, waiting: awaited(waiting) };
    }
    await stalled;
  }
}

export function randomBytes(random: () => number, size: number): Uint8Array {
  const words = new Uint32Array(Math.ceil(size / 4)).map(random);
  return new Uint8Array(words.buffer, 0, size);
}

export function partsOf(frame: Uint8Array, random: () => number): Uint8Array | Uint8Array[] {
  if (random() % 3 === 0) return frame;
  const cut = random() % (frame.byteLength + 1);
  return [frame.subarray(0, cut), frame.subarray(cut)];
}

export function digest(frame: Uint8Array): string {
  return createHash("sha256").update(frame).digest("hex");
}
