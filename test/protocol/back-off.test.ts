import { expect, test } from "vitest";
import { backOffMs } from "../../protocol/back-off.ts";

test("the delay doubles up to its limit, and stays there after any number of failures", () => {
  const delays = [0, 1, 2, 3, 5000].map((failures) => backOffMs(failures, { firstMs: 50, maxMs: 300 }));
  expect(delays).toEqual([50, 100, 200, 300, 300]);
  expect(backOffMs(5000, { firstMs: 0, maxMs: 300 })).toBe(0);
});
