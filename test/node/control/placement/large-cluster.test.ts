/** Tests the rules that matter only with many hosts or VMs. */

import { expect, onTestFinished, test, vi } from "vitest";
import { PlacementNews, type PlacementNewsDeps } from "../../../../node/control/placement/news.ts";
import { differsOnlyInAges } from "../../../../node/control/placement/own-placement.ts";
import { Unlisted } from "../../../../node/control/placement/unlisted.ts";
import type { Placement } from "../../../../protocol/placement.ts";

test.each([
  ["a full share, also of a lost host", { isFull: true, status: "dead", domainCount: 101, afterMs: 0 }, 1],
  [
    "many records that have not arrived yet",
    { isFull: false, status: "alive", domainCount: 200, afterMs: 0 },
    100,
  ],
  ["a VM that has just left", { isFull: false, status: "alive", domainCount: 101, afterMs: 0 }, 0],
  ["a record that stays away", { isFull: false, status: "alive", domainCount: 101, afterMs: 15_000 }, 1],
  ["VMs that have failed over", { isFull: false, status: "dead", domainCount: 200, afterMs: 15_000 }, 0],
] as const)("the count of unlisted VMs with %s", (_, { isFull, afterMs, ...member }, count) => {
  let nowMs = 0;
  const unlisted = new Unlisted({ shareOf: () => ({ domains: 100, isFull }) }, () => nowMs);
  unlisted.changed("beta");
  nowMs = afterMs;
  expect(unlisted.of({ host: "beta", ...member })).toBe(count);
});

const replica = { host: "beta", generation: 1, atMs: 0 };
const web = {
  domain: "web",
  name: "web",
  host: "alpha",
  hostName: "alpha",
  generation: 1,
  state: "running",
  memoryBytes: 0,
  vbds: [],
  replicas: [replica],
} as const;
const known: Placement = { ...web, seq: 1, timeMs: 1 };

test.each([
  ["a replica's age among 3 hosts", 3, { replicas: [{ ...replica, atMs: 9 }] }, 10],
  ["a replica's age among 200 hosts", 200, { replicas: [{ ...replica, atMs: 9, dirtyBlocks: 9 }] }, 60_000],
  ["a lost replica among 200 hosts", 200, { replicas: [] }, 10],
  ["a crash among 200 hosts", 200, { state: "crashed" }, 10],
] as const)("how long the news of %s is collected", (_, hosts, change, delayMs) => {
  vi.useFakeTimers({ now: 0 });
  onTestFinished(() => void vi.useRealTimers());
  const sentAtMs: number[] = [];
  const deps = {
    gossip: { publish: () => sentAtMs.push(Date.now()) },
    membership: { active: () => Array(hosts) },
  };
  const news = new PlacementNews(deps as unknown as PlacementNewsDeps);
  const isOnlyAges = differsOnlyInAges({ ...web, ...change }, known);
  news.tell({ placement: known, octets: new Uint8Array(1) }, { isOnlyAges });
  vi.runAllTimers();
  expect(sentAtMs).toEqual([delayMs]);
});
