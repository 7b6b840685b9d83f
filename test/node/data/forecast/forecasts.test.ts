import { expect, test } from "vitest";
import { Forecasts, type ForecastsDeps } from "../../../../node/data/forecast/forecasts.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { ToldMove } from "../../../../storage/metadata/forecast-repository.ts";
import { keyOf } from "../../../../storage/metadata/keyspaces.ts";
import { domainRecord, historyRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata, MemoryStore } from "../../../storage/metadata/memory-metadata.ts";
import { Random } from "../../../storage/random.ts";
import { hopReport } from "../../api/samples.ts";
import { MIB, move } from "./moves.ts";

const HOUR_MS = 60 * 60_000;
const DOMAIN = domainRecord({ id: "web", hypervisor: "qemu", memoryBytes: 100 * MIB });
const WAY = {
  host: "there",
  vbds: [{ name: "root", rung: "allocated", reason: "", blocks: 256, bytes: MIB }] as const,
};

/**
 * Makes the forecasts of a host. `time.ms` is the wall clock. `measured` lists the hosts to which the link was
 * measured.
 */
function host(store = new MemoryStore(), changes: Partial<ForecastsDeps> = {}) {
  const time = { ms: 1e12 };
  const measured: string[] = [];
  const forecasts = new Forecasts({
    self: "here",
    metadata: new MemoryMetadata(store),
    log: NO_LOG,
    clock: { nowMs: () => time.ms, wallMs: () => time.ms },
    limits: {
      remainingBlocksToFreeze: 1024,
      iterationsMax: 30,
      totalSentFactorMax: 3,
      hotSendsMax: 3,
      sentInVainMax: 1,
      leftSecondsMax: 30,
    },
    measure: async (peer) => {
      measured.push(peer);
      return { ms: 100, bytes: 10 * MIB };
    },
    ...changes,
  });
  return { forecasts, time, measured };
}

test("a restarted daemon bases its forecasts on the migrations from before", async () => {
  const store = new MemoryStore();
  expect(await host(store).forecasts.ofWays(DOMAIN, [WAY])).toEqual([{ memoryBytes: 100 * MIB }]);
  await host(store).forecasts.put(move(1));
  const [foretold] = await host(store).forecasts.ofWays(DOMAIN, [WAY]);
  expect(foretold).toMatchObject({ memoryBytes: 50 * MIB, forecast: { total: { isGuess: true } } });
});

test("a damaged record of a migration does not prevent forecasts", async () => {
  const store = new MemoryStore();
  await store.write([{ type: "put", key: keyOf("forecast", 1, "m"), value: Uint8Array.of(1) }], {
    sync: false,
  });
  const { forecasts } = host(store);
  await forecasts.put(move(1));
  expect((await forecasts.known()).moves).toHaveLength(1);
});

test("a link is measured at most once in an hour, also after a restart or for two callers at once", async () => {
  const store = new MemoryStore();
  const { forecasts, measured, time } = host(store);
  expect(await Promise.all([forecasts.measureLink("there"), forecasts.measureLink("there")])).toEqual([
    undefined,
    undefined,
  ]);
  expect(measured).toEqual(["there"]);
  const next = host(store);
  await next.forecasts.measureLink("there");
  expect(next.measured).toEqual([]);
  time.ms += HOUR_MS;
  await forecasts.measureLink("there");
  expect(measured).toEqual(["there", "there"]);
  expect((await forecasts.ofWays(DOMAIN, [WAY]))[0]!.forecast!.restsOn[0]).toContain("100MiB/s measured at");
});

test("a measurement that fails is reported with its reason", async () => {
  const failing = (error: Error): Forecasts =>
    host(new MemoryStore(), { measure: () => Promise.reject(error) }).forecasts;
  expect(await failing(new Error("it was cut")).measureLink("there")).toContain("it was cut");
});

test("a host accepts from another one only records of migrations from there to here", async () => {
  const { forecasts } = host();
  const told = [
    move(1, { from: "there", to: "here" }),
    move(2, { from: "there", to: "elsewhere" }),
    move(3, { from: "here", to: "there" }),
  ];
  await forecasts.learnMoves("there", told);
  expect((await forecasts.known()).moves.map(({ id }) => id)).toEqual(["m1"]);
  await forecasts.learnMoves("there", []);
  expect((await forecasts.known()).moves).toEqual([]);
});

test("a host tells another one of its migrations to that host, without their forecasts", async () => {
  const { forecasts } = host();
  await forecasts.put(move(1, { forecast: {} }));
  await forecasts.put(move(2, { to: "elsewhere" }));
  expect(await forecasts.movesTo("there")).toEqual([move(1)]);
});

test("forecasts also use migrations from before there were forecasts", async () => {
  const store = new MemoryStore();
  const report = { ...hopReport, totalMs: 10_500, diskBytesSent: 90 * MIB, memoryBytesSent: 10 * MIB };
  await new MemoryMetadata(store).history.add(
    historyRecord({
      domain: "web",
      from: "here",
      to: "there",
      outcome: "completed",
      figures: JSON.stringify(report),
    }),
    { sync: false },
  );
  const [foretold] = await host(store).forecasts.ofWays(DOMAIN, [WAY]);
  expect(foretold!.forecast!.restsOn[0]).toBe("the last migrations there sent 10MiB/s");
  expect(foretold!.memoryBytes).toBe(10 * MIB);
});

test("absurd figures of another host lead to a finite forecast", async () => {
  const random = new Random(1);
  const absurd = (_: string, value: unknown): unknown =>
    typeof value === "number" ? random.pick([0, 5e-324, 1e-9, 1, 1e9, 8e15]) : value;
  const { forecasts } = host();
  for (let round = 0; round < 500; round++) {
    const told = [1, 2].map((number) => {
      const outcome = { diskWrites: [{ ms: 1, bytes: 1 }], memoryWrites: [{ ms: 1, bytes: 1 }] };
      const text = JSON.stringify(move(number, { from: "there", to: "here", outcome }), absurd);
      return ToldMove.parse(JSON.parse(text));
    });
    await forecasts.learnMoves("there", told);
    const [foretold] = await forecasts.ofWays(DOMAIN, [WAY]);
    const times = foretold!.forecast && [foretold!.forecast.total, foretold!.forecast.downtime];
    for (const { lowMs, highMs } of times ?? [])
      expect(lowMs >= 0 && Number.isFinite(highMs), JSON.stringify(told)).toBe(true);
  }
});
