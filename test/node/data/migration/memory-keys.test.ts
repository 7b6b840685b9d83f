/** Tests how the keys to kept memory travel with a VM, between whole data processes with the test guest. */

import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { decrypt } from "../../../../node/data/domains/copies/memory-cipher.ts";
import { type RunningHost, startHosts } from "../data-hosts.ts";

const MIB = 1 << 20;
const SLOW = { bandwidthMaxBytesPerSecond: 8 * MIB };
const GUEST = {
  workload: "idle",
  opsPerSecond: 0,
  imageOpsPerSecond: 0,
  fillBytes: 4096,
  memoryPagesPerSecond: 2,
  touchedMemoryBytes: 2 * MIB,
};

async function createOn(host: RunningHost): Promise<string> {
  const id = await host.create({ memoryBytes: 16 * MIB, config: JSON.stringify(GUEST) });
  const touched = async () =>
    Number((await host.parts.hypervisors.get("wasm")!.inspect(id)).memoryPagesTouched);
  await expect.poll(touched, { timeout: 20_000 }).toBeGreaterThan(0);
  return id;
}

function filesWith(bytes: Buffer, folder: string): string[] {
  const forms = [bytes, bytes.toString("hex"), bytes.toString("base64")];
  return readdirSync(folder, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map(({ parentPath, name }) => join(parentPath, name))
    .filter((path) => forms.some((form) => readFileSync(path).includes(form)));
}

test("the key comes back with the VM over a third host, and is in no file", { timeout: 60_000 }, async () => {
  const { alpha, beta, gamma, folder } = await startHosts({ guests: "wasm" });
  const id = await createOn(alpha);
  const keysOn = (host: RunningHost) => host.parts.keptMemory.keysFor(id);
  const holders = () => [alpha, beta, gamma].map((host) => keysOn(host).map(({ host }) => host));
  await alpha.migrate(id, beta, SLOW);
  await beta.migrate(id, gamma, SLOW);
  expect(holders()).toEqual([[], [], ["alpha", "beta"]]);
  const key = Buffer.from(keysOn(gamma)[0]!.key);
  const memory = readFileSync(alpha.parts.paths.keptMemory(id));
  decrypt(key, 0, memory);
  expect([...filesWith(key, folder), ...filesWith(memory.subarray(-64), folder)]).toEqual([]);
  const back = await gamma.migrate(id, alpha, SLOW);
  expect(back.pagesFound).toBeGreaterThan(MIB / 4096);
  expect(holders()).toEqual([["beta", "gamma"], [], []]);
});

test("a VM whose keys were lost comes back with all of its memory", { timeout: 60_000 }, async () => {
  const { alpha, beta } = await startHosts({ guests: "wasm" });
  const id = await createOn(alpha);
  await alpha.migrate(id, beta, SLOW);
  await beta.restart();
  const back = await beta.migrate(id, alpha, SLOW);
  expect(back.pagesFound ?? 0).toBe(0);
  expect(await alpha.parts.hypervisors.get("wasm")!.status(id)).toMatchObject({ state: "running" });
  await expect.poll(() => existsSync(alpha.parts.paths.keptMemory(id))).toBe(false);
});

test("the unencrypted memory that 0.6.0 has kept is deleted at the start", async () => {
  const { alpha } = await startHosts();
  const folder = alpha.parts.paths.domainFolder("left");
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, "memory.kept"), "a password");
  await alpha.restart();
  expect(readdirSync(folder)).toEqual([]);
});
