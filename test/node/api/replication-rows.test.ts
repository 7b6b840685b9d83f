/** Tests what people are told about fresh copies: how far one is behind, and why. */

import { afterAll, beforeAll, expect, test, vi } from "vitest";
import { replicationRows } from "../../../node/api/replication/replication-rows.ts";
import { formatReplica } from "../../../node/cli/list.ts";
import { formatFreshness, formatPoints, formatProtection } from "../../../node/cli/points.ts";
import { outrunOf } from "../../../node/data/forecast/forecasts.ts";
import type { Known } from "../../../node/data/forecast/known-figures.ts";
import type { ReplicaStatus } from "../../../node/ipc/data-side.ts";

const MEGABIT = 125_000;

// The texts have ages and rates in them, so the clock must stand still.
beforeAll(() => void vi.useFakeTimers({ toFake: ["Date"] }));
afterAll(() => void vi.useRealTimers());

function rowOf(ageSeconds: number, look: Partial<ReplicaStatus> = {}) {
  const point = { generation: 7, number: 412, atMs: Date.now() - ageSeconds * 1000 };
  const names = { self: "A", hostName: "alpha", peers: { nameOf: () => "beta" } };
  return replicationRows(names, [{ host: "B", everyMs: 60_000, point, ...look }])[0]!;
}

test("a copy that falls behind says by how much, and names both rates", () => {
  const row = rowOf(360, { behindBytes: 360 * 31 * MEGABIT, sentBytesPerSecond: 18 * MEGABIT });
  expect(row.late).toBe("it writes 31 Mbit/s, the link takes 18");
  expect(formatFreshness(row)).toMatch(/^beta 6 min behind$/);
  expect(formatProtection(row)).toMatch(
    /point 7.412 of 6 min ago, 1.3GiB behind; late, because it writes 31/,
  );
  expect(rowOf(100, { problem: "no route" })).not.toHaveProperty("late");
  expect(rowOf(360, { problem: "no route" })).toMatchObject({ late: "no route", isFailing: true });
});

test("a replica that is late, or whose points fail, is never said to lack nothing", () => {
  expect(rowOf(30, { behindBytes: 0 })).toMatchObject({ behindBytes: 0 });
  expect(rowOf(360, { behindBytes: 0 })).not.toHaveProperty("behindBytes");
  expect(rowOf(70, { behindBytes: 4096, problem: "no route" })).not.toHaveProperty("behindBytes");
});

test("a replica that keeps refusing its points is reported before the next one is due", () => {
  const look = { everyMs: 3_600_000, problem: "beta says: no" };
  expect(rowOf(5, { ...look, isRefused: true })).toMatchObject({ late: "beta says: no", isFailing: true });
  expect(rowOf(5, look)).not.toHaveProperty("late");
});

test("a failing point is reported a minute after it was due, also with a long interval", () => {
  expect(rowOf(3670, { everyMs: 3_600_000 })).not.toHaveProperty("late");
  expect(rowOf(3670, { everyMs: 3_600_000, problem: "no route" })).toMatchObject({ isFailing: true });
});

test("the link is not blamed for a late copy if it takes far more than the guest writes", () => {
  const row = rowOf(360, { behindBytes: 360 * MEGABIT, sentBytesPerSecond: 900 * MEGABIT });
  expect(row.late).toBe("the next recovery point takes longer than the interval");
});

test("the last point of a domain that is off is never late", () => {
  const row = rowOf(86_400, { isLast: true });
  expect(row).not.toHaveProperty("late");
  expect(formatFreshness(row)).toBe("beta up to date");
});

test("`list` gives the age of a copy if it is not known what the copy lacks", () => {
  const copy = { hostName: "beta", generation: 7, ageSeconds: 700 };
  expect(formatReplica(copy)).toBe("beta 12 min old");
  expect(formatReplica({ ...copy, ageSeconds: 20 })).toBe("beta 20 s old");
  expect(formatReplica({ ...copy, dirtyBlocks: 256 })).toBe("beta 1MiB");
});

test("`points` has a line for each point", () => {
  const row = rowOf(5);
  const older = {
    ...row.point!,
    name: "6.9",
    bytes: 4096,
    isFrozen: false,
    ownEndUntil: "2030-01-08T00:00:00.000Z",
  };
  const lines = formatPoints("web", [
    { ...row, kept: [{ ...row.point!, bytes: 0, isFrozen: true }, older] },
  ]).split("\n");
  expect(lines[1]).toMatch(/^beta +7\.412 .*frozen$/);
  expect(lines[2]).toMatch(/^beta +6\.9 .*beta's last state before the takeover, kept until 2030-01-08$/);
});

test("`protect` foresees that a link cannot keep up, also because of the operator's limit", () => {
  const known: Known = {
    moves: [],
    links: [{ kind: "link", id: "link", atMs: 1, to: "B", sent: { bytes: 40 * MEGABIT, ms: 1000 } }],
    watched: new Map([["web", { bytes: 31 * MEGABIT, ms: 1000 }]]),
  };
  const journey = { domain: "web", hypervisor: "wasm", from: "A", to: "B" };
  const within = (bytesPerSecondMax: number) =>
    outrunOf(known, journey, { everyMs: 60_000, bytesPerSecondMax });
  expect(within(Infinity)).toBeUndefined();
  expect(within(18 * MEGABIT)).toEqual({
    writtenBytesPerSecond: 31 * MEGABIT,
    sentBytesPerSecond: 18 * MEGABIT,
  });
  expect(
    outrunOf({ ...known, links: [] }, journey, { everyMs: 60_000, bytesPerSecondMax: 1 }),
  ).toBeUndefined();
});
