import { afterEach, beforeEach, expect, it, vi } from "vitest";
import { watchForStall } from "../../../../node/data/transfer/stall-watch.ts";

beforeEach(() => vi.useFakeTimers());
afterEach(() => vi.useRealTimers());

/** Returns when a peer that never answers is given up. `arrived`: how much it has taken after so many milliseconds. */
async function givenUpAfterMs(arrived: (ms: number) => number): Promise<number | undefined> {
  const startMs = Date.now();
  const connection = {
    ping: () => new Promise<number>((_, reject) => setTimeout(reject, 16_000)),
    bytesReceived: () => 0,
    bytesArrived: () => arrived(Date.now() - startMs),
  };
  let afterMs: number | undefined;
  const onStall = (): void => {
    afterMs = Date.now() - startMs;
  };
  void watchForStall(connection, { stallTimeoutMs: 16_000, onStall });
  await vi.advanceTimersByTimeAsync(100_000);
  return afterMs;
}

it("a peer that takes data slowly is alive", async () => {
  expect(await givenUpAfterMs((ms) => 5 * ms)).toBeUndefined();
});

it("a peer that hangs is given up in time, although its kernel fills its buffers and takes pings", async () => {
  expect(await givenUpAfterMs((ms) => Math.min(1000 * ms, 6e6) + ms / 100)).toBe(16_000);
});
