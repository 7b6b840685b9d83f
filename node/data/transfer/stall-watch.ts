/** Detects a peer that no longer answers although its socket is still open. */

import type { Connection } from "../../transport/network.ts";

/** Less data than this does not count as progress: the kernel of a hung peer still acknowledges our pings. */
const PROGRESS_BYTES_MIN = 4096;

/**
 * Calls `onStall` once the peer has neither answered a ping nor sent a byte for `stallTimeoutMs`, and takes no more
 * data.
 */
export function watchForStall(
  connection: Pick<Connection, "ping" | "bytesReceived" | "bytesArrived">,
  { stallTimeoutMs, onStall }: { stallTimeoutMs: number; onStall: (error: Error) => void },
): { stop(): Promise<void> } {
  const stopped = new AbortController();
  const run = async (): Promise<void> => {
    while (!stopped.signal.aborted) {
      const before = connection.bytesReceived();
      // A peer that hangs takes data until its buffers are full, so only the second half of the time counts.
      let arrived = Number.POSITIVE_INFINITY;
      const late = setTimeout(() => {
        arrived = connection.bytesArrived();
      }, stallTimeoutMs / 2);
      try {
        await connection.ping(AbortSignal.any([stopped.signal, AbortSignal.timeout(stallTimeoutMs)]));
      } catch {
        // On a slow link the ping waits behind data, and the peer answers only when a whole message has arrived.
        const isTaking = connection.bytesArrived() - arrived >= PROGRESS_BYTES_MIN;
        const isStalled = connection.bytesReceived() === before && !isTaking;
        if (isStalled && !stopped.signal.aborted) {
          onStall(new Error(`no answer for ${stallTimeoutMs} ms`));
          return;
        }
      } finally {
        clearTimeout(late);
      }
      await wait(stallTimeoutMs / 4, stopped.signal);
    }
  };
  const running = run();
  return {
    stop: async () => {
      stopped.abort();
      await running;
    },
  };
}

/** Calls `onOver` when a condition has held for `ms` without a break. */
export class Limit {
  readonly #ms: number;
  readonly #onOver: () => void;
  #timer: NodeJS.Timeout | undefined;

  constructor(ms: number, onOver: () => void) {
    this.#ms = ms;
    this.#onOver = onOver;
  }

  /**
   * Call this often, with `true` while the condition holds and with `false` while it does not. The time is counted
   * from the first of several calls with `true`.
   */
  see(lasts: boolean): void {
    if (lasts === (this.#timer !== undefined)) return;
    clearTimeout(this.#timer);
    this.#timer = lasts ? setTimeout(this.#onOver, this.#ms) : undefined;
  }
}

/** Resolves after `ms`, or as soon as the signal is aborted. */
export async function wait(ms: number, signal: AbortSignal): Promise<void> {
  if (signal.aborted) return;
  await new Promise<void>((resolve) => {
    const done = (): void => {
      clearTimeout(timer);
      signal.removeEventListener("abort", done);
      resolve();
    };
    const timer = setTimeout(done, ms);
    signal.addEventListener("abort", done);
  });
}
