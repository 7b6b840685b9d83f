/**
 * Measures how fast this host can send to another one, over a connection like those of migrations. The sender sends
 * random bytes, which nothing on the way can compress, and ends its side; the other host then answers with one frame.
 */

import { randomBytes } from "node:crypto";
import { MEASURE_PROTOCOL } from "../../../protocol/limits.ts";
import type { Transfer } from "../../../storage/metadata/forecast-repository.ts";
import type { Clock } from "../../system/clock.ts";
import type { Network } from "../../transport/network.ts";

const BYTES_MAX = 16 << 20;
const TIME_MS_MAX = 2_000;
const FRAME_BYTES = 256 << 10;
/** A measurement that takes longer than this has failed. */
const PATIENCE_MS = 15_000;

/** Answers other hosts that measure their link to this one. Call this before the network starts. */
export function answerMeasurements(network: Pick<Network, "handle">): Promise<void> {
  return network.handle(MEASURE_PROTOCOL, async (channel) => {
    const signal = AbortSignal.timeout(PATIENCE_MS);
    let bytes = 0;
    for await (const frame of channel.frames(signal)) {
      bytes += frame.length;
      if (bytes > BYTES_MAX) throw new Error(`${channel.peer} sent too much data for a link measurement`);
    }
    await channel.send(new Uint8Array(1), signal);
    await channel.close(signal);
  });
}

/** Measures the link to the host at `address`. Rejects for the same reasons as `Network.dial`. */
export async function measureLink(
  { network, clock }: { network: Pick<Network, "dial">; clock: Clock },
  address: string,
): Promise<Transfer> {
  const signal = AbortSignal.timeout(PATIENCE_MS);
  const connection = await network.dial(address, signal);
  try {
    const channel = await connection.open(MEASURE_PROTOCOL, signal);
    const roundTripMs = await connection.ping(signal);
    const frame = randomBytes(FRAME_BYTES);
    const beganMs = clock.nowMs();
    let bytes = 0;
    while (bytes < BYTES_MAX && clock.nowMs() - beganMs < TIME_MS_MAX) {
      await channel.send(frame, signal);
      bytes += frame.length;
    }
    await channel.close(signal);
    const answer = await channel.frames(signal).next();
    if (answer.done) throw new Error("the other host did not answer");
    // The measured time includes the way of the last frame to the other host and the way of its answer back. Nothing
    // else was sent in that time, so subtract one round trip.
    return { bytes, ms: Math.max(1, clock.nowMs() - beganMs - roundTripMs) };
  } finally {
    await connection.close().catch(() => undefined);
  }
}
