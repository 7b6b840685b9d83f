import { expect, it } from "vitest";
import { planFor } from "../../../../node/data/migration/source/source-driver.ts";

const MIB = 1 << 20;
const HOUR = 3_600_000;
const remaining = { elapsedMs: 0, diskBytes: 3600 * MIB, memoryBytes: 0, linkBytesPerSecond: 100 * MIB };

it("a disk is sent only as fast as the deadline needs, with some time to spare", () => {
  const plan = planFor(HOUR, remaining);
  expect(plan.writeSlowdown).toBe(0);
  expect(plan.bytesPerSecond).toBeGreaterThan(MIB);
  expect(plan.bytesPerSecond).toBeLessThan(2 * MIB);
});

it("a disk is sent faster if time has passed, or if much memory follows it", () => {
  const { bytesPerSecond } = planFor(HOUR, remaining);
  expect(planFor(HOUR, { ...remaining, elapsedMs: HOUR / 2 }).bytesPerSecond).toBeGreaterThan(bytesPerSecond);
  const memoryBytes = 100_000 * MIB;
  expect(planFor(HOUR, { ...remaining, memoryBytes }).bytesPerSecond).toBeGreaterThan(bytesPerSecond);
});

it.each([
  ["the link is too slow", { linkBytesPerSecond: MIB }],
  ["the deadline has passed", { elapsedMs: 2 * HOUR }],
  ["the memory takes all the time that is left", { memoryBytes: 400_000 * MIB }],
])("nothing is held back and the guest's writes may be slowed if %s", (_when, changes) => {
  const plan = planFor(HOUR, { ...remaining, ...changes });
  expect(plan.bytesPerSecond).toBe(Number.POSITIVE_INFINITY);
  expect(plan.writeSlowdown).toBeGreaterThan(0);
});
