import { expect, test } from "vitest";
import { keptBy, parseKeep } from "../../../node/system/retention.ts";

const HOUR_MS = 3_600_000;

function kept(rule: string, times: string[], offsetHours = 0): string[] {
  const localMsOf = (atMs: number) => atMs + offsetHours * HOUR_MS;
  const chosen = keptBy(parseKeep(rule)!, times, { atMsOf: (time) => Date.parse(`${time}Z`), localMsOf });
  return times.filter((time) => chosen.has(time));
}

const nights = (count: number): string[] =>
  Array.from({ length: count }, (_, day) =>
    new Date(Date.UTC(2026, 10, 1 + day, 2)).toISOString().slice(0, 16),
  );

test("each part of a rule keeps the last state of its latest periods, and weeks end on Sunday", () => {
  expect(kept("3d,3w,3m", nights(69)).map((time) => time.slice(5, 10))).toEqual([
    ...["11-30", "12-27", "12-31", "01-03"],
    ...["01-06", "01-07", "01-08"],
  ]);
});

test("days without a state do not count, and a plain number keeps the last states", () => {
  const times = ["2026-01-01T01:00", "2026-03-01T01:00", "2026-03-01T02:00", "2026-09-09T01:00"];
  expect(kept("2d", times)).toEqual(times.slice(2));
  expect(kept("3", times)).toEqual(times.slice(1));
  expect(kept("1y", times)).toEqual(times.slice(3));
});

test("the oldest state stays while a part has fewer periods than it may keep", () => {
  const times = ["2026-03-01T01:00", "2026-03-01T02:00", "2026-03-01T03:00"];
  expect(kept("7d", times)).toEqual([times[0], times[2]]);
});

test("a day is one of the host's time zone", () => {
  const times = ["2026-02-27T12:00", "2026-03-01T15:00", "2026-03-01T17:00"];
  expect(kept("2d", times)).toEqual([times[0], times[2]]);
  expect(kept("2d", times, 8)).toEqual(times.slice(1));
});

test("a rule may have spaces and capitals, and names each unit once", () => {
  expect(parseKeep("7D, 4w")).toEqual(parseKeep("7d,4w"));
  for (const text of ["", "0", "7x", "7d,", "7d,3d", "-1", "1.5d", "501"])
    expect(parseKeep(text), text).toBeUndefined();
});
