/**
 * Follows the sums of one VM through migrations, changed disks and a restore. Each test
 * continues from the state in which the previous one ended.
 */

import { cpSync, existsSync, mkdtempSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { HostSums } from "../../node/data/domains/disks/host-sums.ts";
import { OpenUndoLogs } from "../../storage/logs/open-undo-logs.ts";
import { LevelMetadata } from "../../storage/metadata/metadata.ts";
import { scan } from "../../storage/sums/scan.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, sojourn } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let id: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"], config: { http: { listen: "none" } } });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  ({ id } = await createDomain(alpha, "web"));
});
afterAll(() => cluster?.stop());

async function type(host: ClusterHost, ...args: string[]): Promise<void> {
  const { code, stderr } = await sojourn(host, ...args);
  expect(code, stderr).toBe(0);
}

/** Reads the host's disk against its sums, with a copy of its journal. No point may be arriving. */
async function scanned(host: ClusterHost, disk = "root"): Promise<{ wrong: number; unknown: number }> {
  const paths = hostPaths(host.dataDir);
  const folder = join(mkdtempSync(join(cluster.folder, "journal-")), "metadata");
  cpSync(paths.metadata, folder, { recursive: true });
  const metadata = await LevelMetadata.open({ folder });
  const self = (await metadata.usedBy())!;
  const sums = await new HostSums({ self, metadata, paths }, new OpenUndoLogs()).read(id, disk);
  const { damaged, unknownBlocks } = await scan((await metadata.vbds.get(id, disk))!.path, sums);
  await Promise.all([sums.close(), metadata.close()]);
  return { wrong: damaged.population + sums.badSectors, unknown: unknownBlocks };
}

/** The guest may overwrite a few missing blocks at its destination, which then never arrive there. */
async function expectSummed(host: ClusterHost, unknownMax = 16): Promise<void> {
  await until(`${host.name} has its sums`, async () =>
    (await scanned(host)).unknown <= unknownMax ? true : undefined,
  );
  expect(await scanned(host)).toMatchObject({ wrong: 0 });
}

test("the copy that a running VM leaves gets the sums of what the guest wrote there, in both directions", async () => {
  await type(alpha, "migrate", "web", "--to", "beta");
  await expectSummed(alpha);
  await expectUnharmed(beta, "web");
  await type(beta, "migrate", "web", "--to", "alpha");
  await expectSummed(beta);
});

test("a VM that moves while it is off has right sums at both ends, and keeps them when its disk is renamed", async () => {
  await type(alpha, "destroy", "web");
  await type(alpha, "migrate", "web", "--to", "beta");
  await expectSummed(alpha, 0);
  await expectSummed(beta, 0);
  await type(beta, "set", "web", "--rename-disk", "root=system");
  expect(await scanned(beta, "system")).toEqual({ wrong: 0, unknown: 0 });
  expect(readdirSync(hostPaths(beta.dataDir).domainFolder(id))).not.toContain("root.sums");
  await type(beta, "set", "web", "--rename-disk", "system=root");
});

test("a restore keeps the sums of the blocks that it leaves alone", async () => {
  await type(beta, "backup", "web", "--to", join(cluster.folder, "backup"));
  await type(beta, "restore", "web", "--from", join(cluster.folder, "backup"), "--yes");
  expect(await scanned(beta)).toEqual({ wrong: 0, unknown: 0 });
  await type(beta, "start", "web");
});

test("a purge removes the sums", async () => {
  await alpha.call("purge", { domain: "web" });
  expect(existsSync(hostPaths(alpha.dataDir).domainFolder(id))).toBe(false);
});
