/** Tests the HTTP interface of real daemons: a migration over HTTP, and the metrics for monitoring systems. */

import { spawnSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { DomainRow, Migration } from "../../node/contract/api.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { brokenLines, metricLines } from "../released/interface-lines.ts";
import { createDomain, expectUnharmed, sojourn, sojournJson } from "./hosts.ts";

const MONITORING = new URL("../../docs/monitoring/", import.meta.url);
const hasPromtool = isInstalled("promtool");

let cluster: Cluster;
let url: string;
let token: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"], http: "127.0.0.1:0" });
  const alpha = cluster.host("alpha");
  ({ url } = await sojournJson<{ url: string }>(alpha, "ui"));
  ({ token } = await sojournJson<{ token: string }>(alpha, "token", "create", "ops", "--role", "operate"));
});
afterAll(() => cluster.stop());

function ask(path: string, method = "GET", body?: object): Promise<Response> {
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  return fetch(new URL(path, url), { method, headers, ...(body && { body: JSON.stringify(body) }) });
}

test("a migration can be started over HTTP, and its progress, result and figures can be read there", async () => {
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await createDomain(alpha, "web");
  const { items } = (await (await ask("/api/v1/domains")).json()) as { items: DomainRow[] };
  expect(items).toMatchObject([{ name: "web", state: "running", generation: 1 }]);
  const begun = await ask("/api/v1/migrations", "POST", { domain: "web", to: "beta", generation: 1 });
  expect(begun.status).toBe(202);
  const address = begun.headers.get("location")!;
  const stream = await ask("/api/v1/events/stream");
  const text = new TextDecoder();
  let told = "";
  for await (const chunk of stream.body!) {
    told += text.decode(chunk, { stream: true });
    if (/"kind":"migration".*took/.test(told)) break;
  }
  const migration = (await (await ask(address)).json()) as Migration;
  expect(migration).toMatchObject({ state: "completed", domainIs: "at-destination", name: "web" });
  // Beta has it now, and takes no commands from alpha.
  expect((await ask("/api/v1/migrations", "POST", { domain: "web", to: "alpha" })).status).toBe(403);
  await expectUnharmed(beta, "web");
  expect(await sojourn(alpha, "status")).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("The only VM runs"),
  });
  const metrics = await (await ask("/metrics")).text();
  expect(metrics).toContain('sojourn_migrations_total{outcome="completed"} 1\n');
  expect(metrics).toContain(
    `sojourn_migration_downtime_seconds_sum ${migration.report!.downtimeMs / 1000}\n`,
  );
});

test("every metric of 0.6.0 is there, with its labels", async () => {
  const recorded = readFileSync(new URL("../released/46c5462d.txt", import.meta.url), "utf8").split("\n");
  const families = await Promise.all(cluster.hosts.map((host) => host.call("metrics", {})));
  const released = recorded.filter((line) => line.startsWith("metric "));
  expect(released.length).toBeGreaterThan(50);
  expect(brokenLines(released, metricLines(families.flat()))).toEqual([]);
});

/** Returns the names of all metrics of both hosts, while there is a domain and a migration is running. */
async function toldNames(): Promise<Set<string>> {
  const families = await Promise.all(cluster.hosts.map((host) => host.call("metrics", {})));
  const http = await (await ask("/metrics")).text();
  const names = families.flat().flatMap(({ name, type }) => {
    return type === "histogram" ? [`${name}_bucket`, `${name}_sum`, `${name}_count`] : [name];
  });
  return new Set([...names, ...[...http.matchAll(/^(\w+)[{ ]/gm)].map((match) => match[1]!)]);
}

test("alerts and dashboard use only metrics that exist", async () => {
  const told = await toldNames();
  for (const file of ["alerts.yaml", "dashboard.json"]) {
    const used = readFileSync(new URL(file, MONITORING), "utf8").match(/\bsojourn_\w+/g) ?? [];
    expect(used.length, file).toBeGreaterThan(5);
    expect(
      used.filter((name) => !told.has(name)),
      file,
    ).toEqual([]);
  }
});

test.skipIf(!hasPromtool)(
  "promtool (Debian package prometheus) accepts the metrics and the alerts",
  async () => {
    const input = await (await ask("/metrics")).text();
    const metrics = spawnSync("promtool", ["check", "metrics"], { input, encoding: "utf8" });
    expect({ status: metrics.status, said: metrics.stderr + metrics.stdout }).toEqual({
      status: 0,
      said: "",
    });
    const rules = spawnSync("promtool", ["check", "rules", new URL("alerts.yaml", MONITORING).pathname], {
      encoding: "utf8",
    });
    expect(rules.status, rules.stderr).toBe(0);
  },
);
