/**
 * Tests a migration over a slow link: which data is compressed, which blocks the destination finds on its own disks,
 * and changing the speed limit meanwhile.
 */

import { randomBytes } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { sha256, vbdPath } from "./hosts.ts";

const MIB = 1 << 20;
const folder = mkdtempSync(join(tmpdir(), "sojourn-thin-"));
const template = join(folder, "template.img");
const image = join(folder, "image.img");
const REST = {
  workload: "idle",
  opsPerSecond: 0,
  memoryPagesPerSecond: 0,
  imageOpsPerSecond: 0,
  touchedMemoryBytes: 0,
  fillBytes: 0,
  imageVbds: ["root"],
};
let cluster: Cluster;

beforeAll(async () => {
  const known = randomBytes(16 * MIB);
  const text = Buffer.alloc(16 * MIB, "a text that repeats itself, and has a number: 0123456789\n");
  writeFileSync(template, known);
  // The destination may still be reading its template when the first blocks are offered. The same blocks come again at
  // the end, and by then it knows them.
  writeFileSync(image, Buffer.concat([known, text, known]));
  cluster = await Cluster.start({ names: ["A", "B"], config: { migration: { templates: template } } });
});
afterAll(async () => {
  await cluster?.stop();
  rmSync(folder, { recursive: true });
});

test("over a slow link, data is compressed, and blocks that the destination already has are not sent", async () => {
  const [a, b] = [cluster.host("A"), cluster.host("B")];
  await a.call("create", {
    name: "far",
    hypervisor: "wasm",
    memoryBytes: 4 * MIB,
    config: JSON.stringify(REST),
    vbds: [{ name: "root", image }],
  });
  const options = { bandwidthMaxBytesPerSecond: 64 << 10 };
  const moved = a.call("migrate", { domain: "far", to: "B", options });
  await until("it sends", async () => {
    const { migration } = await a.call("show", { domain: "far" });
    return (migration?.sentBytes ?? 0) > 50 << 10 ? true : undefined;
  });
  // Raise the limit, because the migration would take too long at 64 KiB per second.
  const limit = [{ bytesPerSecond: 6 * MIB }];
  expect(await a.call("bandwidth", { domain: "far", bandwidth: limit })).toMatchObject({ name: "far" });
  const report = await moved;
  expect(report.diskContentBytes).toBeGreaterThanOrEqual(48 * MIB);
  expect(report.blocksFound).toBeGreaterThan((8 * MIB) / 4096);
  expect(report.diskBytesSent).toBeLessThan(24 * MIB);
  expect(sha256(await vbdPath(b, "far"))).toBe(sha256(image));
  await expect(a.call("bandwidth", { domain: "far", bandwidth: [] })).rejects.toThrow();
});

test("a migration with a late deadline sends no faster than it must", async () => {
  const a = cluster.host("A");
  await a.call("create", {
    name: "unhurried",
    hypervisor: "wasm",
    memoryBytes: 4 * MIB,
    config: JSON.stringify(REST),
    vbds: [{ name: "root", image }],
  });
  // In a day, 64 KiB per second are enough. Without the deadline, the disk would arrive within a second.
  const options = { withinSeconds: 86_400 };
  const moved = a.call("migrate", { domain: "unhurried", to: "B", options });
  moved.catch(() => undefined);
  await until("it sends", async () => {
    const { migration } = await a.call("show", { domain: "unhurried" });
    return (migration?.sentBytes ?? 0) > 100 << 10 ? true : undefined;
  });
  expect(await a.call("cancel", { domain: "unhurried" })).toMatchObject({ name: "unhurried" });
  await expect(moved).rejects.toThrow();
});
