import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { LOCAL_CALENDAR } from "../../../node/system/local-time.ts";
import { DAY_MS, nextRunMs } from "../../../protocol/backup-schedule.ts";

beforeEach(() => void vi.stubEnv("TZ", "Europe/Berlin"));
afterEach(() => void vi.unstubAllEnvs());

/** Returns the times of the next runs in UTC. Each begins a second after it is due. */
function runs(count: number, { since = "", done = "", days = 1, at = "02:30" }): string[] {
  const sinceMs = Date.parse(`${since || done}Z`);
  const schedule = { folder: "/b", everyMs: days * DAY_MS, at, sinceMs, ...(done && { doneMs: sinceMs }) };
  return Array.from({ length: count }, () => {
    const dueMs = nextRunMs(schedule, schedule.doneMs ?? sinceMs, LOCAL_CALENDAR);
    schedule.doneMs = dueMs + 1000;
    return new Date(dueMs).toISOString().slice(5, 16);
  });
}

test("the first run is at the next local time of day, also of a weekly schedule", () => {
  expect(runs(2, { since: "2027-01-08T00:00" })).toEqual(["01-08T01:30", "01-09T01:30"]);
  expect(runs(2, { since: "2027-01-08T12:00", days: 7 })).toEqual(["01-09T01:30", "01-16T01:30"]);
});

test("the night that skips the time has one run, and so has the night that repeats it", () => {
  expect(runs(3, { done: "2027-03-26T01:30" })).toEqual(["03-27T01:30", "03-28T01:30", "03-29T00:30"]);
  expect(runs(3, { done: "2027-10-29T00:30" })).toEqual(["10-30T00:30", "10-31T00:30", "11-01T01:30"]);
});

test("one run makes up for all that were missed, and the next is at the usual time", () => {
  expect(runs(1, { done: "2027-01-20T09:00" })).toEqual(["01-21T01:30"]);
  expect(runs(1, { done: "2027-01-20T00:00" })).toEqual(["01-20T01:30"]);
});

test("without a time of day the first run is due at once; a run of a wrong clock holds none back", () => {
  const schedule = { folder: "/b", everyMs: 60_000, sinceMs: 5 };
  expect(nextRunMs(schedule, 10, LOCAL_CALENDAR)).toBe(5);
  expect(nextRunMs({ ...schedule, doneMs: 7 }, 10, LOCAL_CALENDAR)).toBe(60_007);
  expect(nextRunMs({ ...schedule, doneMs: 365 * DAY_MS }, 10, LOCAL_CALENDAR)).toBe(10);
});
