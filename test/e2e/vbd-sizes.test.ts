/** Tests enlarging a disk, with `resize` or by hand, whatever its domain and the daemon are doing. */

import { statSync, truncateSync } from "node:fs";
import { beforeAll, expect, test } from "vitest";
import type { HopReport, PlanRow } from "../../node/contract/api.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson, VBD_BYTES, vbdPath } from "./hosts.ts";
import { alpha, beta, cluster, startTwoHosts } from "./two-hosts.ts";

const MIB = 2 ** 20;
const BLOCKS_PER_MIB = 256;

startTwoHosts();
beforeAll(async () => {
  await createDomain(alpha, "web", { workload: "idle" });
  await alpha.call("migrate", { domain: "web", to: "beta" });
});

/** Returns the size of the disk according to the daemon's records, to its file, and to the guest. */
async function sizes(host: ClusterHost): Promise<unknown> {
  const { vbds, guest } = await host.call("show", { domain: "web" });
  const seen = (guest as { vbds?: { sizeBytes: number }[] } | undefined)?.vbds?.[0]?.sizeBytes;
  return { record: vbds[0]!.sizeBytes, file: statSync(await vbdPath(host, "web")).size, guest: seen };
}

function all(bytes: number): unknown {
  return { record: bytes, file: bytes, guest: bytes };
}

test("`resize` enlarges the vbd of a running domain, and the next migration sends only changed and new blocks", async () => {
  expect(await sojourn(beta, "resize", "web", "root", "48MiB")).toMatchObject({
    code: 0,
    stdout: "root of web has 48MiB\n",
  });
  expect(await sizes(beta)).toEqual(all(48 * MIB));
  await expectUnharmed(beta, "web");
  const [plan] = await sojournJson<PlanRow[]>(beta, "plan", "web");
  expect(plan!.vbds[0]).toMatchObject({ rung: "bitmaps" });
  expect(plan!.vbds[0]!.blocks).toBeLessThan(17 * BLOCKS_PER_MIB);
  const hop = await sojournJson<HopReport>(beta, "migrate", "web", "alpha");
  expect(hop).toMatchObject({ rung: "bitmaps" });
  expect(hop.blocksChanged).toBeGreaterThanOrEqual(16 * BLOCKS_PER_MIB);
  expect(hop.blocksChanged).toBeLessThan(17 * BLOCKS_PER_MIB);
  expect(await sizes(alpha)).toEqual(all(48 * MIB));
  await expectUnharmed(alpha, "web");
});

test("a vbd file that was enlarged while its domain runs migrates with its new size", async () => {
  truncateSync(await vbdPath(alpha, "web"), 56 * MIB);
  expect(await sojournJson<HopReport>(alpha, "migrate", "web", "beta")).toMatchObject({ rung: "bitmaps" });
  expect(await sizes(beta)).toEqual(all(56 * MIB));
  await expectUnharmed(beta, "web");
});

test("a vbd file that was enlarged while the daemon was down has its new size after the restart", async () => {
  const path = await vbdPath(beta, "web");
  await beta.kill9();
  truncateSync(path, 64 * MIB);
  await beta.start();
  await cluster.formed();
  expect(await sizes(beta)).toEqual(all(64 * MIB));
  await expectUnharmed(beta, "web");
  expect(await sojournJson<HopReport>(beta, "migrate", "web", "alpha")).toMatchObject({ rung: "bitmaps" });
});

test("`resize` also works while the domain is off; after enlarging the file by hand, the vbd is compared", async () => {
  await alpha.call("stop", { domain: "web" });
  await alpha.call("resize", { domain: "web", vbd: "root", sizeBytes: 72 * MIB });
  await alpha.call("start", { domain: "web" });
  expect(await sizes(alpha)).toEqual(all(72 * MIB));
  expect((await alpha.call("plan", { domain: "web" }))[0]!.vbds[0]).toMatchObject({ rung: "bitmaps" });
  await alpha.call("stop", { domain: "web" });
  truncateSync(await vbdPath(alpha, "web"), 80 * MIB);
  await alpha.call("start", { domain: "web" });
  expect(await sizes(alpha)).toEqual(all(80 * MIB));
  expect(await sojournJson<HopReport>(alpha, "migrate", "web", "beta")).toMatchObject({ rung: "hashes" });
  expect(await sizes(beta)).toEqual(all(80 * MIB));
  await expectUnharmed(beta, "web");
});

test("`resize` never makes a vbd smaller, and a truncated vbd can be neither started nor migrated", async () => {
  const { code, stderr } = await sojourn(beta, "resize", "web", "root", `${VBD_BYTES}`);
  expect({ code, stderr }).toEqual({ code: 2, stderr: expect.stringContaining("cannot be shrunk") });
  const path = await vbdPath(beta, "web");
  await beta.call("stop", { domain: "web" });
  truncateSync(path, 40 * MIB);
  const start = await refusal(beta, ["start", "web"], "VBD_RESIZED");
  expect(start.message).toContain(`shrunk: it had ${80 * MIB} bytes, and ${40 * MIB} are left`);
  expect(statSync(path).size).toBe(40 * MIB);
  truncateSync(path, 80 * MIB);
  await beta.call("start", { domain: "web" });
  truncateSync(path, 40 * MIB);
  await refusal(beta, ["migrate", "web", "alpha"], "VBD_RESIZED");
});
