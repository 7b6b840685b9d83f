import { describe, expect, it } from "vitest";
import { type IterationStatistics, isOutrun, precopyPolicy } from "../../protocol/precopy-policy.ts";

const limits = {
  remainingBlocksToFreeze: 100,
  iterationsMax: 5,
  totalSentFactorMax: 3,
  sentInVainMax: 0.2,
  leftSecondsMax: 30,
};

/**
 * The figures of a migration's second iteration. The migration converges (the domain writes fewer blocks than are
 * sent), so no rule stops it.
 */
const converging: IterationStatistics = {
  iteration: 2,
  dirtiedBlocks: 500,
  sentBlocks: 1000,
  remainingBlocks: 500,
  leftMs: 1000,
  totalSentBlocks: 11_000,
  diskBlocks: 10_000,
  writeShare: 1,
};

describe("pre-copy policy", () => {
  it("pre-copy continues while it converges", () => {
    expect(precopyPolicy(converging, limits)).toEqual({
      decision: "iterate",
      reason: "converging",
    });
  });

  it.each<[string, Partial<IterationStatistics>, Partial<IterationStatistics>]>([
    ["little-remains", { remainingBlocks: 100 }, { remainingBlocks: 101 }],
    ["dirty-rate-too-high", { dirtiedBlocks: 1000 }, { dirtiedBlocks: 999 }],
    ["dirty-rate-too-high", { dirtiedBlocks: 1000, leftMs: 30_000 }, { dirtiedBlocks: 1000, leftMs: 30_001 }],
    ["iteration-cap", { iteration: 5 }, { iteration: 4 }],
    ["total-sent-cap", { totalSentBlocks: 30_000 }, { totalSentBlocks: 29_999 }],
  ])("pre-copy stops with reason %s exactly at the limit", (reason, at, before) => {
    expect(precopyPolicy({ ...converging, ...at }, limits)).toMatchObject({
      decision: "stop-copying",
      reason,
    });
    expect(precopyPolicy({ ...converging, ...before }, limits).decision).toBe("iterate");
  });

  describe("when the domain's writes may be throttled", () => {
    const slowing = { ...limits, writeSlowdownMax: 0.75 };

    it.each([
      // The blocks that the domain has written, the blocks that were sent meanwhile, and the share of its write rate
      // that the domain keeps. It should write half as many blocks as are sent.
      [1000, 1000, 0.5],
      [1250, 1000, 0.4],
      // The domain never loses more of its write rate than `writeSlowdownMax` allows.
      [4000, 1000, 0.25],
    ])(
      "a domain that wrote %i blocks while %i were sent is throttled to %f of its write rate",
      (dirtiedBlocks, sentBlocks, share) => {
        const statistics = { ...converging, dirtiedBlocks, sentBlocks };
        expect(precopyPolicy(statistics, slowing)).toMatchObject({ decision: "throttle", share });
      },
    );

    it("a domain is throttled further in steps, but never below the share that writeSlowdownMax leaves it", () => {
      const statistics = { ...converging, dirtiedBlocks: 1000, writeShare: 0.6 };
      expect(precopyPolicy(statistics, slowing)).toMatchObject({ decision: "throttle", share: 0.3 });
      const slower = { ...statistics, writeShare: 0.3 };
      expect(precopyPolicy(slower, slowing)).toMatchObject({ decision: "throttle", share: 0.25 });
      const slowest = { ...statistics, writeShare: 0.25 };
      expect(precopyPolicy(slowest, slowing)).toMatchObject({
        decision: "stop-copying",
        reason: "dirty-rate-too-high",
      });
    });

    it("a domain is not throttled if pre-copy converges or if few blocks remain", () => {
      expect(precopyPolicy(converging, slowing).decision).toBe("iterate");
      const little = { ...converging, dirtiedBlocks: 1000, remainingBlocks: 100 };
      expect(precopyPolicy(little, slowing)).toMatchObject({
        decision: "stop-copying",
        reason: "little-remains",
      });
    });
  });

  it("an iteration that sent nothing does not count as a slow link", () => {
    const idle = { ...converging, iteration: 1, sentBlocks: 0, totalSentBlocks: 0 };
    expect(precopyPolicy(idle, limits).decision).toBe("iterate");
  });

  it("if several limits are reached, the reason is little-remains", () => {
    const all = {
      ...converging,
      remainingBlocks: 0,
      dirtiedBlocks: 2000,
      iteration: 9,
      totalSentBlocks: 90_000,
    };
    expect(precopyPolicy(all, limits)).toMatchObject({ reason: "little-remains" });
  });
});

describe("whether the guest outruns the copying of its disk", () => {
  const wide = { ...limits, remainingBlocksToFreeze: 0, sentInVainMax: 0.1 };

  it.each([
    // Blocks sent, blocks of them that were written again, and whether that is too many. 10,000 have to be sent.
    [8000, 800, false],
    [8000, 801, true],
    // After few blocks, as many may be in vain as after half of all.
    [1000, 500, false],
    [1000, 501, true],
  ])("with %i blocks sent, and %i of them in vain, the answer is %s", (sentBlocks, sentInVain, isTooMuch) => {
    expect(isOutrun({ sentBlocks, sentInVain, neededBlocks: 10_000, leftMs: 0 }, wide)).toBe(isTooMuch);
  });

  it("a guest that could be frozen with so many blocks left does not outrun the copying", () => {
    const sending = { sentBlocks: 50, sentInVain: 100, neededBlocks: 100, leftMs: 0 };
    expect(isOutrun(sending, { ...wide, remainingBlocksToFreeze: 100 })).toBe(false);
    expect(isOutrun(sending, { ...wide, remainingBlocksToFreeze: 99 })).toBe(true);
  });

  it("no guest outruns the copying if there is no limit, or if its writes may be slowed", () => {
    const sending = { sentBlocks: 1000, sentInVain: 1000, neededBlocks: 1000, leftMs: 0 };
    expect(isOutrun(sending, { ...wide, sentInVainMax: 1 })).toBe(false);
    expect(isOutrun(sending, { ...wide, writeSlowdownMax: 0.5 })).toBe(false);
  });

  it("no guest outruns the copying if the link would need too long for the rest of its disk", () => {
    const sending = { sentBlocks: 1000, sentInVain: 1000, neededBlocks: 1000 };
    expect(isOutrun({ ...sending, leftMs: 30_000 }, wide)).toBe(true);
    expect(isOutrun({ ...sending, leftMs: 30_001 }, wide)).toBe(false);
  });
});
