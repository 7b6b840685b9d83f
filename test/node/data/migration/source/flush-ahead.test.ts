import { expect, it, vi } from "vitest";
import { FlushAhead } from "../../../../../node/data/migration/source/memory/memory-copy.ts";

const never = new AbortController().signal;

it("the source flushes its disk again and again, one flush at a time, until the domain is frozen", async () => {
  let open = 0;
  let most = 0;
  let count = 0;
  const frozen = Promise.withResolvers<void>();
  const ahead = new FlushAhead(async () => {
    most = Math.max(most, ++open);
    await Promise.resolve();
    open -= 1;
    if (++count === 3) frozen.resolve();
  });
  await Promise.all([ahead.once(), ahead.once()]);
  expect(count).toBe(1);
  await ahead.until(frozen.promise, never);
  expect(count).toBe(3);
  expect(most).toBe(1);
});

it("the source stops flushing its disk early if the freeze or a flush fails", async () => {
  const refused = Promise.reject(new Error("thawed"));
  refused.catch(() => undefined);
  let count = 0;
  await new FlushAhead(async () => void (count += 1)).until(refused, never);
  expect(count).toBeLessThanOrEqual(1);
  const failing = new FlushAhead(async () => {
    count = 100;
    throw new Error("no space");
  });
  await failing.until(new Promise(() => undefined), never);
  await failing.once();
  expect(count).toBe(100);
});

it("a freeze of half a minute, as on Xen, is not spent with flushes", async () => {
  vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout", "performance"] });
  try {
    let count = 0;
    const frozen = new Promise((resolve) => setTimeout(resolve, 30_000));
    const flushed = new FlushAhead(async () => void (count += 1)).until(frozen, never);
    await vi.advanceTimersByTimeAsync(500);
    expect(count).toBeGreaterThan(50);
    await vi.advanceTimersByTimeAsync(31_000);
    await flushed;
    expect(count).toBeLessThan(300);
  } finally {
    vi.useRealTimers();
  }
});
