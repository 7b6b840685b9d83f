/** Measures a round trip with libp2p's ping: sends random bytes on one stream, and the peer sends them back. */

import { randomBytes } from "node:crypto";
import type { Stream, StreamCloseEvent } from "@libp2p/interface";
import { Uint8ArrayList } from "uint8arraylist";
import { toError } from "../../protocol/errors.ts";

const PING_SIZE_BYTES = 32;

/**
 * Returns how many milliseconds the peer's answer took. Closes the stream. Rejects if the stream ends first, or the
 * answer has other bytes. `sizeBytes` is a multiple of a ping's size.
 */
export async function roundTrip(
  stream: Stream,
  signal: AbortSignal,
  sizeBytes = PING_SIZE_BYTES,
): Promise<number> {
  const question = randomBytes(sizeBytes);
  const sentAt = performance.now();
  try {
    const answer = echoOf(stream, signal, sizeBytes);
    // Without this handler, Node could end the process: if the stream has ended, `send` below throws, and no
    // code waits for `answer`, which rejects as well.
    answer.catch(() => undefined);
    stream.send(question);
    if (!question.equals(await answer)) throw new Error("the other host sent a wrong answer to a ping");
    const elapsedMs = performance.now() - sentAt;
    await stream.close({ signal });
    return elapsedMs;
  } catch (error) {
    stream.abort(toError(error));
    throw error;
  }
}

function echoOf(stream: Stream, signal: AbortSignal, sizeBytes: number): Promise<Uint8Array> {
  return new Promise((resolve, reject) => {
    const received = new Uint8ArrayList();
    stream.addEventListener("message", ({ data }) => {
      received.append(data);
      if (received.byteLength >= sizeBytes) resolve(received.subarray());
    });
    stream.addEventListener("close", (event: StreamCloseEvent) =>
      reject(event.error ?? new Error("the connection closed before a ping was answered")),
    );
    if (signal.aborted) reject(signal.reason);
    signal.addEventListener("abort", () => reject(signal.reason), { once: true });
  });
}
