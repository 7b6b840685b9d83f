/**
 * Tests what a host says of domains on other hosts, and of events that it has missed. Alpha is asked; `web` is created
 * on beta and moves between beta and gamma. Each test continues from the state in which the previous one ended.
 */

import { afterAll, beforeAll, expect, test } from "vitest";
import type { HistoryRow, HopReport, PlanRow, WatchEvent } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, refusal, sojourn, sojournJson } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let gamma: ClusterHost;
let hop: HopReport;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"] });
  [alpha, beta, gamma] = cluster.hosts as [ClusterHost, ClusterHost, ClusterHost];
  await createDomain(beta, "web");
  hop = await beta.call("migrate", { domain: "web", to: "gamma" });
  await seenOn(gamma);
});
afterAll(() => cluster?.stop());

/** Waits until alpha has heard that `web` is on this host. */
async function seenOn(host: ClusterHost): Promise<void> {
  await until(`alpha sees web on ${host.name}`, async () => {
    const rows = await alpha.call("list", {});
    return rows.some((row) => row.name === "web" && row.hostName === host.name) || undefined;
  });
}

test("the plan of a domain elsewhere is its host's own plan", async () => {
  const rows = await sojournJson<PlanRow[]>(alpha, "plan", "web");
  expect(rows.map(({ hostName }) => hostName)).toEqual(["alpha", "beta"]);
  expect(rows.find(({ hostName }) => hostName === "beta")).toMatchObject({
    reachable: true,
    vbds: [{ name: "root", rung: "bitmaps" }],
  });
  // A measurement sends data from gamma to all others, which only a user of gamma may cause.
  const { remedy } = await refusal(alpha, ["plan", "web", "--measure"], "DOMAIN_ELSEWHERE");
  expect(remedy).toContain("gamma");
});

test("the map of a disk elsewhere is drawn by its host", async () => {
  const map = await alpha.call("map", { domain: "web", cells: 16 });
  expect(map).toMatchObject({ vbd: "root", seenBy: "gamma", copies: [{ hostName: "beta", generation: 1 }] });
  expect(map.lanes.map(({ first }) => first)).toEqual([2, 1]);
  await expect(alpha.call("map", { domain: "web", vbd: "none" })).rejects.toMatchObject({
    code: "VBD_UNKNOWN",
  });
});

test("the domain's host counts what a copy lacks when it is asked", async () => {
  const [row] = await gamma.call("replicas", { domain: "web" });
  expect(row).toMatchObject({
    hostName: "beta",
    dirtyBlocks: expect.any(Number),
    seenBy: "gamma",
    ageSeconds: 0,
  });
});

test("every host knows what each hop has cost, and `show` tells of the last one", async () => {
  for (const host of cluster.hosts) {
    const rows = await sojournJson<HistoryRow[]>(host, "history", "web");
    expect(rows.map(({ generation, hostName }) => [generation, hostName])).toEqual([
      [1, "beta"],
      [2, "gamma"],
    ]);
    expect(rows[1]?.hop, host.name).toEqual(hop);
    expect((await sojourn(host, "show", "web")).stdout).toMatch(
      new RegExp(`last migration +from beta, ${hop.rung}, downtime`),
    );
  }
});

test("whoever watches one host sees what moves between two others", async () => {
  const slow = { bandwidthMaxBytesPerSecond: 64 << 10 };
  const moving = gamma.call("migrate", { domain: "web", to: "alpha", options: slow });
  const refused = expect(moving).rejects.toMatchObject({ code: "MIGRATION_CANCELLED" });
  await until("gamma copies the disk", async () => {
    const [row] = await gamma.call("list", {});
    return row?.migration?.phase === "pre-copy" || undefined;
  });
  const client = await beta.connect();
  const seen = Promise.withResolvers<WatchEvent>();
  const watching = client.call(
    "watch",
    {},
    { onEvent: (event) => event.kind === "migration" && seen.resolve(event) },
  );
  const ended = expect(watching).rejects.toThrow();
  expect(await seen.promise).toMatchObject({
    name: "web",
    fromName: "gamma",
    toName: "alpha",
    state: "running",
  });
  expect(await beta.call("list", {})).toMatchObject([{ name: "web", migration: { toName: "alpha" } }]);
  await client.close();
  await ended;
  await gamma.call("cancel", { domain: "web" });
  await refused;
});

test("a host that was away learns what happened meanwhile, each event once", async () => {
  await alpha.stop();
  await gamma.call("migrate", { domain: "web", to: "beta" });
  await gamma.call("stop-daemon", {}).catch(() => undefined);
  await until("beta notices that gamma is gone", async () => {
    const events = await beta.call("events", {});
    return (
      events.some(({ says }) => says === "gamma left the cluster" || says === "gamma is silent") || undefined
    );
  });
  await alpha.start();
  const moved = "web moved from gamma to beta";
  const events = await until("beta has told alpha of the move", async () => {
    const known = await alpha.call("events", {});
    return known.some(({ says, toldBy }) => says === moved && toldBy === "beta") ? known : undefined;
  });
  expect(events.filter(({ says }) => says === moved)).toHaveLength(1);
  // The events are in the order of their times, before the daemon's own start.
  const began = events.findIndex(({ says }) => says === "alpha began to listen again");
  expect(events.findIndex(({ says }) => says === moved)).toBeGreaterThan(began);
  await alpha.restart();
  expect((await alpha.call("events", {})).filter(({ says }) => says === moved)).toHaveLength(1);
});
