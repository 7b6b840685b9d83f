import { expect, test } from "vitest";
import {
  type Conditions,
  type Load,
  playMigration,
} from "../../../../node/data/forecast/played-migration.ts";
import { NO_WRITES } from "../../../../node/data/forecast/writes.ts";
import { type PauseSettings, pauseRulesOf } from "../../../../protocol/pause-policy.ts";
import { Random } from "../../../storage/random.ts";
import { MIB } from "./moves.ts";

const RULES = {
  remainingBlocksToFreeze: 1024,
  iterationsMax: 30,
  totalSentFactorMax: 3,
  hotSendsMax: 3,
  sentInVainMax: 1,
  leftSecondsMax: 30,
};
const LOAD: Load = { vbdsBytes: 1000 * MIB, readBytes: 0, diskBytes: 100 * MIB, memoryBytes: 50 * MIB };
/** The speeds of the disk, the link and the memory: 100 MiB/s each. The guest writes nothing. */
const CONDITIONS: Conditions = {
  readBytesPerMs: MIB / 10,
  linkBytesPerMs: MIB / 10,
  memoryBytesPerMs: MIB / 10,
  diskWrites: NO_WRITES,
  memoryWrites: NO_WRITES,
  roundTripMs: 0,
};

function play(conditions: Partial<Conditions> = {}, load: Partial<Load> = {}, rules = {}) {
  return playMigration(
    { ...LOAD, ...load },
    { ...CONDITIONS, ...conditions },
    { rules: { ...RULES, ...rules } },
  );
}

function writing(mibPerSecond: number, settlingMs = Number.POSITIVE_INFINITY) {
  return { bytesPerMs: (mibPerSecond * MIB) / 1000, settlingMs };
}

test("the forecast time for an idle guest is the time for its data, without a downtime", () => {
  expect(play()).toEqual({ totalMs: expect.closeTo(1_500), downtimeMs: 0, leftBytes: 0, isOutrun: false });
});

test("the forecast time includes reading the disk first, and every round trip", () => {
  expect(play({}, { readBytes: 200 * MIB }).totalMs).toBeCloseTo(3_500);
  expect(play({ roundTripMs: 100 }).totalMs).toBeCloseTo(1_500 + 7 * 100);
});

test("the forecast time includes the blocks that the guest writes during the migration", () => {
  const calm = play({ diskWrites: writing(1) });
  const busy = play({ diskWrites: writing(50) });
  expect(calm.totalMs).toBeLessThan(1_600);
  expect(busy.totalMs).toBeGreaterThan(2_200);
  expect(busy.isOutrun).toBe(false);
});

test("if the guest writes faster than the link sends, pre-copy ends, and the rest follows after the handover", () => {
  const { isOutrun, leftBytes, totalMs } = play({ diskWrites: writing(150) });
  expect(isOutrun).toBe(true);
  expect(leftBytes).toBeGreaterThan(100 * MIB);
  expect(totalMs).toBeLessThan(10_000);
});

test("a guest whose writes may be slowed down never writes faster than the link sends", () => {
  expect(play({ diskWrites: writing(150) }, {}, { writeSlowdownMax: 0.9 }).isOutrun).toBe(false);
});

test("blocks that the guest rewrites all the time are not sent over and over", () => {
  const conditions = { diskWrites: writing(1_000, 50) };
  const once = play(conditions, {}, { hotSendsMax: 1 });
  const often = play(conditions, {}, { hotSendsMax: 30 });
  expect(once.totalMs).toBeLessThan(often.totalMs);
  expect(once.leftBytes).toBeCloseTo(50 * MIB, -6);
});

test("the forecast downtime is the time for the rest of the memory", () => {
  const { downtimeMs } = play({ memoryWrites: writing(3) });
  expect(downtimeMs).toBeGreaterThan(5);
  expect(downtimeMs).toBeLessThan(30);
});

test.each<[Partial<PauseSettings>, number, string | undefined]>([
  [{}, 0.002, "slowed"],
  [{}, 1, "stays"],
  [{}, 0.5, "stays"],
  [{ ifBusy: ["stay"], freezeTimeoutMs: 30_000 }, 0.002, "long-pause"],
  [{ ifBusy: ["slow", "restart"] }, 0.5, "restarts"],
  [{ downtimeMaxMs: 30_000 }, 0.002, undefined],
])(
  "the forecast for a busy guest with %j that can be slowed to %d is: %s",
  (settings, cpuShareMin, outcome) => {
    const conditions = {
      ...CONDITIONS,
      memoryBytesPerMs: 2_500,
      memoryWrites: writing(20, 1_600),
      cpuShareMin,
    };
    const pause = pauseRulesOf({ freezeTimeoutMs: 10_000, ...settings });
    const { busy, downtimeMs, totalMs } = playMigration(LOAD, conditions, { rules: RULES, pause });
    expect(busy?.outcome).toBe(outcome);
    expect(downtimeMs < 1_000).toBe(outcome === "slowed");
    expect(totalMs).toBeGreaterThan(45_000 + (busy?.slowedMs ?? 0));
  },
);

test("the forecast time is finite, whatever the figures are", () => {
  const random = new Random(1);
  for (let round = 0; round < 2_000; round++) {
    const rules = {
      remainingBlocksToFreeze: random.below(2) * 1024,
      iterationsMax: 1 + random.below(1000),
      totalSentFactorMax: 1 + random.below(100),
      hotSendsMax: 1 + random.below(40),
      writeSlowdownMax: random.below(96) / 100,
    };
    const { totalMs, downtimeMs } = play(
      {
        linkBytesPerMs: 1 + random.below(10 * MIB),
        memoryBytesPerMs: 1 + random.below(10 * MIB),
        diskWrites: writing(random.below(10_000), random.pick([1, 100, 1e6, Number.POSITIVE_INFINITY])),
        memoryWrites: writing(random.below(10_000)),
        roundTripMs: random.below(500),
      },
      { diskBytes: random.below(1000) * MIB, memoryBytes: random.below(1000) * MIB },
      rules,
    );
    expect(Number.isFinite(totalMs) && totalMs >= downtimeMs && downtimeMs >= 0).toBe(true);
  }
});
