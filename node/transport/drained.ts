/**
 * Waits until a libp2p stream has sent its whole queue.
 *
 * Do not use `stream.onDrain()`: it creates its promise only once, so from the second wait on it resolves at once, and
 * the sender queues without limit. One `drain` event is not enough either: the muxer's event reaches every stream, also
 * one whose own window is used up. Only an empty queue counts.
 */

import type { Stream, StreamCloseEvent } from "@libp2p/interface";

/**
 * Resolves when the stream has sent its whole queue. Rejects with the stream's error, or with the signal's
 * reason.
 */
export function drained(stream: Stream, signal?: AbortSignal): Promise<void> {
  if (signal?.aborted) return Promise.reject(signal.reason);
  if (stream.status !== "open") return Promise.reject(new Error(`the network stream is ${stream.status}`));
  if (isEmpty(stream)) return Promise.resolve();

  return new Promise((resolve, reject) => {
    // After the `drain` event, the stream sends more data, in a microtask. Check the queue only after that microtask.
    const onDrain = (): void => queueMicrotask(check);
    const check = (): void => {
      if (!isEmpty(stream)) return;
      forget();
      resolve();
    };
    const onClose = (event: StreamCloseEvent): void => {
      forget();
      reject(event.error ?? new Error("the network stream closed while waiting to send"));
    };
    const onAbort = (): void => {
      forget();
      reject(signal?.reason);
    };
    const forget = (): void => {
      stream.removeEventListener("drain", onDrain);
      stream.removeEventListener("idle", onDrain);
      stream.removeEventListener("close", onClose);
      signal?.removeEventListener("abort", onAbort);
    };
    stream.addEventListener("drain", onDrain);
    stream.addEventListener("idle", onDrain);
    stream.addEventListener("close", onClose);
    signal?.addEventListener("abort", onAbort);
  });
}

function isEmpty(stream: Stream): boolean {
  return stream.writeBufferLength === 0 && !stream.writableNeedsDrain;
}
