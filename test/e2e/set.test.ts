/** Tests `sojourn set`: the domain's copies stay useful, and no data is lost, whatever has changed. */

import { randomBytes } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import type { AuditEntry, DomainRow, HopReport, PlanRow } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sha256, sojourn, sojournJson } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

const MIB = 2 ** 20;
const BLOCKS_PER_MIB = 256;

startTwoHosts();

async function filesOf(host: ClusterHost, domain: string): Promise<Record<string, string>> {
  const { vbdFiles = [] } = await host.call("show", { domain });
  return Object.fromEntries(vbdFiles.map(({ name, path }) => [name, path]));
}

async function change(host: ClusterHost, ...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await sojourn(host, "set", ...args);
  expect({ code, stderr }, args.join(" ")).toEqual({ code: 0, stderr: "" });
  return stdout;
}

/** Counts the blocks in which two files differ, as far as the first one reaches. */
function differing(before: Buffer, path: string): number {
  const after = readFileSync(path);
  let count = 0;
  for (let at = 0; at < before.length; at += 4096)
    if (!before.subarray(at, at + 4096).equals(after.subarray(at, at + 4096))) count += 1;
  return count;
}

test("a domain with a new name, more memory, a larger and a new disk migrates back by changed blocks", async () => {
  const { id } = await createDomain(alpha, "web", { workload: "idle" });
  await alpha.call("migrate", { domain: "web", to: "beta" });
  await beta.call("migrate", { domain: "web", to: "alpha" });
  const running = await refusal(alpha, ["set", "web", "--memory", "16MiB"], "DOMAIN_STATE");
  expect(running.remedy).toContain("sojourn stop web");
  await alpha.call("stop", { domain: "web" });
  const before = readFileSync((await filesOf(alpha, "web")).root!);

  const smaller = await sojourn(alpha, "set", "web", "--memory", "16MiB", "--disk", "root=16MiB");
  expect({ code: smaller.code, stderr: smaller.stderr }).toEqual({
    code: 2,
    stderr: expect.stringContaining("cannot be shrunk"),
  });
  expect(await alpha.call("show", { domain: "web" })).toMatchObject({ memoryBytes: 8 * MIB });

  const options = ["--name", "shop", "--memory", "16MiB", "--config", `{"fillBytes": ${MIB}}`];
  const printed = await change(alpha, "web", ...options, "--disk", "root=48MiB", "--disk", "data=24MiB");
  expect(printed).toBe("changed web: it is called shop now\n");
  const named = await until("beta has heard the new name", async () => {
    const rows = await beta.call("list", {});
    return rows.find(({ name }: DomainRow) => name === "shop");
  });
  expect(named.id).toBe(id);
  await alpha.call("start", { domain: "shop" });
  const detail = await alpha.call("show", { domain: "shop" });
  expect(detail).toMatchObject({ id, memoryBytes: 16 * MIB });
  expect(JSON.parse(detail.config!)).toMatchObject({ workload: "idle", fillBytes: MIB });
  expect(detail.vbds.map(({ name, sizeBytes }) => [name, sizeBytes])).toEqual([
    ["root", 48 * MIB],
    ["data", 24 * MIB],
  ]);

  const [plan] = await sojournJson<PlanRow[]>(alpha, "plan", "shop");
  expect(plan!.vbds.map(({ name, rung }) => [name, rung])).toEqual([
    ["root", "bitmaps"],
    ["data", "allocated"],
  ]);
  await sojournJson<HopReport>(alpha, "migrate", "shop", "beta");
  await expectUnharmed(beta, "shop");
  const back = await sojournJson<HopReport>(beta, "migrate", "shop", "alpha");
  expect(back).toMatchObject({ rung: "bitmaps" });
  expect(back.blocksChanged).toBeLessThan(BLOCKS_PER_MIB);
  await expectUnharmed(alpha, "shop");
  await alpha.call("stop", { domain: "shop" });
  // The guest has filled 1 MiB again, and written a few blocks since.
  expect(differing(before, (await filesOf(alpha, "shop")).root!)).toBeLessThan(2 * BLOCKS_PER_MIB);

  const [last] = (await sojournJson<AuditEntry[]>(alpha, "audit", "shop")).filter(
    (entry) => entry.change === "set" && entry.result === "done",
  );
  expect(last).toMatchObject({ domainId: id, parameters: { name: "shop", memoryBytes: 16 * MIB } });
});

test("a disk that takes the name of a removed one replaces the old copy on the other host", async () => {
  const data = join(alpha.dataDir, "data.img");
  writeFileSync(data, randomBytes(24 * MIB));
  const old = (await filesOf(alpha, "shop")).data!;
  const oldHash = sha256(old);
  const printed = await change(alpha, "shop", "--remove-disk", "data");
  const [, place = ""] = /data is removed; its data stays in (\S+)/.exec(printed) ?? [];
  expect(existsSync(old)).toBe(false);
  expect(sha256(place)).toBe(oldHash);
  await change(alpha, "shop", "--disk", `data=${data}`);
  await alpha.call("start", { domain: "shop" });
  const [plan] = await sojournJson<PlanRow[]>(alpha, "plan", "shop");
  expect(plan!.vbds.map(({ rung }) => rung)).toEqual(["bitmaps", "hashes"]);
  await alpha.call("migrate", { domain: "shop", to: "beta" });
  await expectUnharmed(beta, "shop");
  expect(sha256((await filesOf(beta, "shop")).data!)).toBe(sha256(data));
});

test("a renamed disk keeps its data and its changed blocks; a name can change while the domain runs", async () => {
  await change(beta, "shop", "--name", "store");
  await expectUnharmed(beta, "store");
  await beta.call("stop", { domain: "store" });
  const hash = sha256((await filesOf(beta, "store")).data!);
  expect(await change(beta, "store", "--rename-disk", "data=archive")).toContain("under its old name");
  expect(sha256((await filesOf(beta, "store")).archive!)).toBe(hash);
  await beta.call("start", { domain: "store" });
  await beta.call("migrate", { domain: "store", to: "alpha" });
  await expectUnharmed(alpha, "store");
  expect(sha256((await filesOf(alpha, "store")).archive!)).toBe(hash);
  const back = await sojournJson<HopReport>(alpha, "migrate", "store", "beta");
  expect(back).toMatchObject({ rung: "bitmaps" });
  // The domain came back to alpha without a disk of this name.
  const { stdout } = await sojourn(alpha, "purge");
  expect(stdout).toContain("store has no disk data; `sojourn purge store` forgets it, and leaves the file");
  expect((await sojourn(alpha, "purge", "store")).stdout).toMatch(/^left as it is: \S+data\.img/);
  expect((await sojourn(alpha, "purge")).stdout).toBe("nothing is left over on this host\n");
});

test("a name that another domain of the cluster has is refused, and the former name is free", async () => {
  await createDomain(alpha, "web", { workload: "idle" });
  await until("beta has heard of the new VM", async () => {
    return (await beta.call("list", {})).find(({ name }) => name === "web");
  });
  await refusal(beta, ["set", "store", "--name", "web"], "DOMAIN_EXISTS");
  expect(await alpha.call("migrate", { domain: "web", to: "beta" })).toMatchObject({ rung: "allocated" });
});
