import { describe, expect, it } from "vitest";
import { medianInterval } from "../../testnet/harness/figures/statistics.ts";

describe("confidence interval of a median", () => {
  /**
   * The number of values, and the ranks of the two values between which the median lies with 95 % certainty. The
   * figures come from tables of the sign test.
   */
  it.each([
    [6, 1, 6],
    [9, 2, 8],
    [16, 4, 13],
    [20, 6, 15],
    [30, 10, 21],
  ])("for %i values, the median lies between value number %i and number %i", (count, low, high) => {
    const values = Array.from({ length: count }, (_, index) => count - index);
    expect(medianInterval(values)).toEqual({ low, high });
  });

  it("for few values, the interval covers all of them", () => {
    expect(medianInterval([3, 1, 2])).toEqual({ low: 1, high: 3 });
    expect(medianInterval([7])).toEqual({ low: 7, high: 7 });
  });
});
