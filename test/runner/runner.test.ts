import { expect, test } from "vitest";
import { variants } from "../seeded.ts";
import { DAEMON_STARTS_MAX, excessOfStarts } from "./file-report.ts";

test("a run fails if its files together start more daemons than the limit", () => {
  const file = (starts: number) => ({ name: "a.test.ts", wall: 1, cpu: 1, starts });
  expect(excessOfStarts([file(DAEMON_STARTS_MAX - 1), file(1)])).toBeUndefined();
  expect(excessOfStarts([file(DAEMON_STARTS_MAX), file(1)])).toContain(
    `started ${DAEMON_STARTS_MAX + 1} daemons`,
  );
});

test("CI's seed draws the first variant, and the seeds beside it draw each of the others", () => {
  const drawn = [0, 1, 2, 3, 4].map((seed) => variants(["a", "b", "c"], `${seed}`));
  expect(drawn).toEqual([["c"], ["a"], ["b"], ["c"], ["a"]]);
  expect(variants(["a", "b", "c"], "all")).toEqual(["a", "b", "c"]);
});
