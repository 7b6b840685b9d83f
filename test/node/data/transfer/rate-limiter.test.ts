import { afterEach, beforeEach, expect, it, vi } from "vitest";
import { RateLimiter } from "../../../../node/data/transfer/rate-limiter.ts";

const KIB = 1024;

beforeEach(() => {
  vi.useFakeTimers({ now: new Date(2026, 0, 2, 7, 59) });
});
afterEach(() => {
  vi.useRealTimers();
});

const clock = { nowMs: () => Date.now(), wallMs: () => Date.now() };

/** Returns how many ms the limiter delays `bytes`. */
async function waitOf(limiter: RateLimiter, bytes: number, stepMs = 100): Promise<number> {
  const begun = Date.now();
  let isOver = false;
  void Promise.resolve(limiter.take(bytes)).then(() => {
    isOver = true;
  });
  await vi.advanceTimersByTimeAsync(0);
  while (!isOver) await vi.advanceTimersByTimeAsync(stepMs);
  return Date.now() - begun;
}

it("the rate limiter lets a fixed number of bytes through in a second, for all callers together", async () => {
  const limiter = new RateLimiter(clock, [{ bytesPerSecond: 100 * KIB }]);
  expect(limiter.take(10 * KIB)).toBeUndefined();
  const passed: number[] = [];
  const begun = Date.now();
  for (let count = 0; count < 2; count++) {
    void limiter.take(100 * KIB)?.then(() => passed.push(Date.now() - begun));
  }
  await vi.advanceTimersByTimeAsync(10_000);
  expect(passed).toEqual([1000, 2000]);
  // Time in which nothing was sent must not allow a faster speed later.
  expect(await waitOf(limiter, 110 * KIB)).toBe(1000);
});

it("the rate limiter lets everything through if there is no limit", () => {
  const limiter = new RateLimiter(clock, []);
  expect(limiter.take(2 ** 40)).toBeUndefined();
  expect(limiter.bytesPerSecond).toBe(Number.POSITIVE_INFINITY);
});

it("a new rate limit applies to bytes that wait already", async () => {
  const limiter = new RateLimiter(clock, [{ bytesPerSecond: KIB }]);
  const waiting = waitOf(limiter, 1000 * KIB, 1000);
  await vi.advanceTimersByTimeAsync(10_000);
  limiter.change([{ bytesPerSecond: 1000 * KIB }]);
  expect(await waiting).toBeLessThan(12_000);
  limiter.plan(KIB);
  expect(limiter.bytesPerSecond).toBe(KIB);
  const planned = waitOf(limiter, 1000 * KIB, 1000);
  limiter.plan(Number.POSITIVE_INFINITY);
  expect(await planned).toBeLessThan(2000);
  const last = waitOf(limiter, 10_000 * KIB, 1000);
  limiter.change([]);
  expect(await last).toBeLessThan(2000);
});

it("the rate limit follows the hour, also for bytes that wait already", async () => {
  const [day, night] = [
    { from: 8, to: 22 },
    { from: 22, to: 8 },
  ];
  const limiter = new RateLimiter(clock, [
    { bytesPerSecond: 1000 * KIB, hours: day },
    { bytesPerSecond: KIB, hours: night },
  ]);
  expect(limiter.bytesPerSecond).toBe(KIB);
  // It is one minute before eight. At eight, the higher limit begins to apply.
  const waitedMs = await waitOf(limiter, 10_000 * KIB, 1000);
  expect(waitedMs).toBeGreaterThan(60_000);
  expect(waitedMs).toBeLessThan(120_000);
  expect(limiter.bytesPerSecond).toBe(1000 * KIB);
});

it("data goes on when a limit is set in the same moment in which data was sent without one", async () => {
  const limiter = new RateLimiter(clock, []);
  expect(limiter.take(100 * KIB)).toBeUndefined();
  limiter.plan(100 * KIB);
  let isOver = false;
  void Promise.resolve(limiter.take(100 * KIB)).then(() => {
    isOver = true;
  });
  await vi.advanceTimersByTimeAsync(2000);
  expect(isOver).toBe(true);
});
