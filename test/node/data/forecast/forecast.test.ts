import { describe, expect, test } from "vitest";
import type { Forecast } from "../../../../node/contract/api.ts";
import { accuracyFor, type Errand, forecastOf } from "../../../../node/data/forecast/forecast.ts";
import type { EndedMove, Known } from "../../../../node/data/forecast/known-figures.ts";
import { pauseRulesOf } from "../../../../protocol/pause-policy.ts";
import { MIB, move } from "./moves.ts";

const WEB = { domain: "web", hypervisor: "qemu", from: "here", to: "there" };
const ERRAND: Errand = {
  vbdsBytes: 1024 * MIB,
  readBytes: 0,
  isCompared: false,
  lackedBytes: 100 * MIB,
  memorySizeBytes: 100 * MIB,
  roundTripMs: 0,
  bytesPerMsMax: Number.POSITIVE_INFINITY,
  rules: {
    remainingBlocksToFreeze: 1024,
    iterationsMax: 30,
    totalSentFactorMax: 3,
    hotSendsMax: 3,
    sentInVainMax: 1,
    leftSecondsMax: 30,
  },
};

function known(...moves: EndedMove[]): Known {
  return { moves: moves.toSorted((a, b) => b.atMs - a.atMs), links: [] };
}

function likely(forecast: Forecast | undefined): [total: number, downtime: number] {
  return [Math.round(forecast!.total.likelyMs), Math.round(forecast!.downtime.likelyMs)];
}

describe("when a migration is forecast", () => {
  test("there is no forecast for a link that was never measured", () => {
    expect(forecastOf(known(), WEB, ERRAND)).toBeUndefined();
    expect(forecastOf(known(move(1, { to: "elsewhere" })), WEB, ERRAND)).toBeUndefined();
  });

  test("a forecast that rests only on a measured link is marked as a guess", () => {
    const sent = { ms: 160, bytes: 16 * MIB };
    const links = [{ kind: "link", id: "there", to: "there", atMs: 0, sent }] as const;
    const forecast = forecastOf({ moves: [], links }, WEB, ERRAND)!;
    expect(forecast.total.likelyMs).toBeGreaterThan(2_000);
    expect(forecast.total).toMatchObject({ isGuess: true });
    expect(forecast.total.highMs / forecast.total.lowMs).toBeCloseTo(4);
    expect(forecast.restsOn[0]).toBe("100MiB/s measured at 1970-01-01 00:00 UTC");
  });

  test("the forecast for a repeated migration is its last outcome", () => {
    expect(likely(forecastOf(known(move(1)), WEB, ERRAND))).toEqual([2_500, 100]);
  });

  test("a domain that is off has no downtime, and only its disk data takes time", () => {
    const errand = { ...ERRAND, memorySizeBytes: 0, isOff: true };
    const forecast = forecastOf(known(move(1)), WEB, errand);
    const [total, downtime] = likely(forecast);
    expect(downtime).toBe(0);
    expect(total).toBeGreaterThan(1_000);
    expect(total).toBeLessThan(2_500);
    expect(forecast!.restsOn).toHaveLength(1);
  });

  test("a forecast for ten times as much disk data adds only the time for that data", () => {
    const errand = { ...ERRAND, lackedBytes: 1_000 * MIB };
    expect(likely(forecastOf(known(move(1)), WEB, errand))).toEqual([11_500, 100]);
  });

  test("a forecast keeps to the bandwidth limit, and a limited migration says nothing about the link", () => {
    const limited = { ...ERRAND, bytesPerMsMax: (10 * MIB) / 1000 };
    expect(likely(forecastOf(known(move(1)), WEB, limited))[0]).toBeGreaterThan(15_000);
    const slow = move(1, { outcome: { bytesPerMsMax: 10 } });
    expect(forecastOf(known(slow), WEB, ERRAND)).toBeUndefined();
  });

  test("a forecast follows a link that has become slower", () => {
    const slow = {
      totalMs: 20_500,
      disk: { ms: 10_000, bytes: 100 * MIB },
      memory: { ms: 10_000, bytes: 50 * MIB },
    };
    const moves = [1, 2, 3, 4].map((number) => move(number));
    const after = [5, 6, 7].map((number) => move(number, { outcome: slow }));
    const [total] = likely(forecastOf(known(...moves, ...after), WEB, ERRAND));
    expect(Math.abs(total / slow.totalMs - 1)).toBeLessThan(0.15);
  });

  test("a forecast can rest on a migration in the other direction, or of another domain", () => {
    const back = { ...WEB, from: "there", to: "here" };
    const forecast = forecastOf(known(move(1)), back, ERRAND)!;
    expect(likely(forecast)).toEqual([2_500, 100]);
    expect(forecast.restsOn[0]).toBe("migrations from there sent 100MiB/s");
    const other = forecastOf(known(move(1)), { ...WEB, domain: "other" }, ERRAND)!;
    expect(other.restsOn[1]).toContain("has not moved yet");
    // It is not known how much of this domain's memory is used, so the forecast must assume all of it.
    expect(likely(other)[0]).toBeGreaterThan(3_000);
  });

  test("a forecast says how much follows after the handover if the guest writes faster than the link sends", () => {
    const busy = move(1, { outcome: { diskWrites: [{ ms: 1_000, bytes: 150 * MIB }] } });
    expect(forecastOf(known(busy), WEB, ERRAND)!.followsBytes).toBeGreaterThan(100 * MIB);
    expect(forecastOf(known(move(1)), WEB, ERRAND)).not.toHaveProperty("followsBytes");
  });

  test("a forecast's range is as wide as earlier errors, and it is a guess before there are five of them", () => {
    const foretold = (count: number, wrong: number): Known =>
      known(
        ...Array.from({ length: count }, (_, index) => {
          const times = { isGuess: false, lowMs: 0, highMs: 0 };
          const total = { ...times, likelyMs: index % 2 === 0 ? 2_500 : 2_500 / wrong };
          return move(index, { forecast: { total, downtime: { ...times, likelyMs: 100 }, restsOn: [] } });
        }),
      );
    expect(forecastOf(foretold(4, 1), WEB, ERRAND)!.total.isGuess).toBe(true);
    const [good, bad] = [1.05, 1.8].map((wrong) => forecastOf(foretold(20, wrong), WEB, ERRAND)!.total);
    expect(good).toMatchObject({ isGuess: false, highMs: expect.closeTo(2_500 * 1.05, 0) });
    expect(bad!.highMs).toBeCloseTo(2_500 * 1.8, 0);
    expect(accuracyFor(foretold(20, 1.8), WEB)).toMatchObject({ forecasts: 20, worst: expect.closeTo(1.8) });
  });
});

describe("when a large guest has never moved", () => {
  const big = { ...WEB, domain: "big" };
  const pause = pauseRulesOf({ freezeTimeoutMs: Number.POSITIVE_INFINITY });
  const errand = { ...ERRAND, lackedBytes: 0, memorySizeBytes: 10_240 * MIB, pause };
  const sample = (writtenBytesPerSecond: number, atMs = 90_000) =>
    new Map([["big", { usedBytes: 500 * MIB, writtenBytesPerSecond, atMs }]]);

  test("a guess at its writes does not make it a busy guest", () => {
    const forecast = forecastOf(known(move(1)), big, errand)!;
    expect(forecast).not.toHaveProperty("busy");
    // One pass takes 205 s.
    expect(forecast.total.likelyMs).toBeLessThan(300_000);
    expect(forecast.restsOn[1]).toContain("is a guess");
  });

  test("the hypervisor's measurement replaces the guess", () => {
    const idle = forecastOf({ ...known(move(1)), sampled: sample(0) }, big, errand);
    expect(likely(idle)).toEqual([10_500, 100]);
    expect(forecastOf({ ...known(move(1)), sampled: sample(200 * MIB) }, big, errand)).toHaveProperty("busy");
  });

  test("a later migration replaces the measurement", () => {
    const moved = { ...known(move(2, { domain: "big" })), sampled: sample(200 * MIB) };
    expect(forecastOf(moved, big, errand)).not.toHaveProperty("busy");
  });

  test.for(["web", "big"])("a little memory of %s that took long does not make the link slow", (domain) => {
    const outcome = { memory: { ms: 7_000, bytes: MIB }, firstPassBytes: MIB, totalMs: 8_500 };
    const first = move(1, { domain, outcome });
    const again = move(2, { domain, outcome: { ...outcome, disk: { ms: 1_000, bytes: 0 }, lackedBytes: 0 } });
    const forecast = forecastOf({ ...known(first, again), sampled: sample(MIB, 180_000) }, big, errand)!;
    expect(forecast).not.toHaveProperty("busy");
    expect(forecast.restsOn[0]).toContain("100MiB/s");
    expect(forecast.total.likelyMs).toBeLessThan(20_000);
  });

  test.for([300, 2_000])("the migration of a tiny guest in %i ms does not show the link's rate", (ms) => {
    const little = { ms, bytes: MIB / 2 };
    const outcome = { disk: little, memory: little, lackedBytes: little.bytes, firstPassBytes: little.bytes };
    const tiny = { ...known(move(1, { outcome })), sampled: sample(5 * MIB) };
    const doubtful = forecastOf(tiny, big, errand)!;
    expect(doubtful.restsOn[0]).toContain("too little to show the link's rate");
    expect(doubtful).not.toHaveProperty("busy");
    const links = [
      { kind: "link", id: "there", to: "there", atMs: 0, sent: { ms: 160, bytes: 16 * MIB } },
    ] as const;
    expect(forecastOf({ ...tiny, links }, big, errand)!.total.likelyMs).toBeLessThan(10_000);
  });
});
