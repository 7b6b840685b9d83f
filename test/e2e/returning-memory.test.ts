/**
 * Tests a domain that comes back over a slow link, or after a drain: the host that it returns to has kept its memory, and the source sends
 * only the pages that changed.
 */

import { existsSync, statSync } from "node:fs";
import { open } from "node:fs/promises";
import { afterAll, beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import type { HopReport } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { expectUnharmed } from "./hosts.ts";

const MIB = 1 << 20;
const CONFIG = {
  workload: "idle",
  opsPerSecond: 0,
  imageOpsPerSecond: 0,
  fillBytes: 4096,
  memoryPagesPerSecond: 20,
  touchedMemoryBytes: 6 * MIB,
};
let cluster: Cluster;
let domain: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["A", "B"], links: "data" });
  const a = cluster.host("A");
  const vbds = [{ name: "root", sizeBytes: 4 * MIB }];
  const settings = { hypervisor: "wasm", memoryBytes: 16 * MIB, config: JSON.stringify(CONFIG) };
  await a.call("create", { name: "far", vbds, ...settings });
  const { id } = await until("the guest changes its memory", async () => {
    const detail = await a.call("show", { domain: "far" });
    return Number(detail.guest?.memoryPagesTouched) > 0 ? detail : undefined;
  });
  domain = id;
});
afterAll(() => cluster?.stop());

const fileOn = (host: ClusterHost): string => hostPaths(host.dataDir).keptMemory(domain);

function move(from: string, to: string): Promise<HopReport> {
  const options = { bandwidthMaxBytesPerSecond: 4 * MIB };
  return cluster.host(from).call("migrate", { domain, to, options });
}

test("a domain that returns over a slow link sends only the pages that changed since it left", async () => {
  const [a, b] = [cluster.host("A"), cluster.host("B")];
  const first = await move("A", "B");
  expect(first.memoryBytesSent).toBeGreaterThan(5 * MIB);
  expect(statSync(fileOn(a)).mode & 0o777).toBe(0o600);
  const back = await move("B", "A");
  await expectUnharmed(a, domain);
  expect(back.memoryContentBytes).toBeGreaterThan(6 * MIB);
  expect(back.pagesFound).toBeGreaterThan((5 * MIB) / 4096);
  expect(back.memoryBytesSent).toBeLessThan(first.memoryBytesSent / 4);
  // The memory is outdated now that the domain runs here again.
  await until("the file is deleted", async () => (existsSync(fileOn(a)) ? undefined : true));
  expect(existsSync(fileOn(b))).toBe(true);
});

test("a domain arrives unharmed if the kept memory is damaged and the link is lost", async () => {
  const [a, b] = [cluster.host("A"), cluster.host("B")];
  const { size } = statSync(fileOn(b));
  const file = await open(fileOn(b), "r+");
  await file.write(Buffer.alloc(size / 2, 7), 0, size / 2, size / 2);
  await file.close();
  const moved = move("A", "B");
  await until("memory is sent", async () => {
    const { migration } = await a.call("show", { domain });
    return (migration?.memoryBytes ?? 0) > MIB ? true : undefined;
  });
  const link = cluster.links.find(({ host }) => host === "B")!;
  await link.data.cut();
  await link.data.heal();
  const { memoryBytesSent } = await moved;
  await expectUnharmed(b, domain);
  expect(memoryBytesSent).toBeGreaterThan(2 * MIB);
});

test("on a faster link, a host in maintenance keeps the memory too", async () => {
  const [a, b] = [cluster.host("A"), cluster.host("B")];
  const options = { bandwidthMaxBytesPerSecond: 35 * MIB };
  await b.call("migrate", { domain, to: "A", options });
  await a.call("maintenance", { on: true });
  await a.call("migrate", { domain, to: "B", options });
  await a.call("maintenance", { on: false });
  const back = await b.call("migrate", { domain, to: "A", options });
  await expectUnharmed(a, domain);
  expect(back.pagesFound).toBeGreaterThan((5 * MIB) / 4096);
});
