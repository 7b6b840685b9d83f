/**
 * Damages the files of a host's data folder in turn, while the daemon is down and no other host can help. Then the daemon
 * must refuse to start, or a backup must fail with a reason, or have the right data.
 */

import { cpSync, readFileSync, rmSync } from "node:fs";
import { join, relative } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { filesBelow, HARMS, harm, putBack } from "../harms.ts";
import { flipBit } from "../rot.ts";
import { variants } from "../seeded.ts";
import { forSeeds } from "../storage/random.ts";
import { createDomain, sha256, sojourn, vbdPath } from "./hosts.ts";

let cluster: Cluster;
let beta: ClusterHost;
let point: string;
let truth: string;

async function backUp(): Promise<{ hash?: string; stderr: string }> {
  const folder = join(cluster.folder, "backup");
  rmSync(folder, { recursive: true, force: true });
  const { code, stderr } = await sojourn(beta, "backup", "web", "--point", point, "--to", folder, "--json");
  return { stderr, ...(code === 0 && { hash: sha256(join(folder, "root.raw")) }) };
}

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"] });
  const alpha = cluster.host("alpha");
  beta = cluster.host("beta");
  await createDomain(alpha, "web");
  await sojourn(alpha, "protect", "web", "--on", "beta", "--every", "10s", "--keep", "30");
  const newest = async (): Promise<string | undefined> =>
    (await alpha.call("points", { domain: "web" }))[0]?.point?.name;
  point = await until("a point", newest);
  await until("a second point", async () => ((await newest()) !== point ? true : undefined));
  await sojourn(alpha, "destroy", "web");
  await alpha.stop();
  truth = (await backUp()).hash!;
  expect(truth).toBeDefined();
});
afterAll(() => cluster?.stop());

/** Each file costs a start of the daemon, so one test takes only a share of them. */
const SHARES = [1, 2, 3, 4, 5, 6];

test.each(variants(SHARES))(
  "a flipped bit, a zeroed sector or a lost end of a file is found, or harmless: share %i",
  async (share) => {
    await beta.stop();
    const { metadata } = hostPaths(beta.dataDir);
    const journal = join(cluster.folder, "journal");
    cpSync(metadata, journal, { recursive: true });
    const files = filesBelow(beta.dataDir)
      .filter((path) => path !== beta.logPath)
      .filter((_, index) => index % SHARES.length === share - 1);
    await forSeeds(1, async (random) => {
      for (const path of files) {
        const [sound, kind] = [readFileSync(path), random.pick(HARMS)];
        const what = `${kind} ${relative(beta.dataDir, path)}`;
        harm(path, kind, random);
        const { hash = truth, stderr } = await beta
          .start()
          .then(backUp, (error: Error) => ({ hash: truth, stderr: error.message }));
        expect(hash, what).toBe(truth);
        expect(stderr, what).not.toMatch(/INTERNAL|\n\s+at /);
        await beta.stop();
        rmSync(metadata, { recursive: true });
        cpSync(journal, metadata, { recursive: true });
        putBack(path, sound);
      }
    });
    await beta.start();
    expect(await backUp()).toMatchObject({ hash: truth });
  },
  600_000,
);

test("a backup and a restore name the damage of a replica", async () => {
  const path = await vbdPath(beta, "web");
  const namesDamage = /point 1\.\d+ of web is damaged on beta: disk root differs from its checksum/;
  for (let block = 1000; ; block++) {
    flipBit(path, block * 4096);
    // The block may be in an undo log, or one of those whose change looks like another program's write.
    const { stderr } = await backUp();
    if (namesDamage.test(stderr)) break;
    expect(block, stderr).toBeLessThan(1020);
    flipBit(path, block * 4096);
  }
  const { code, stderr } = await sojourn(beta, "restore", "web", "--as", "other", "--point", point);
  expect([code, stderr]).toEqual([1, expect.stringMatching(namesDamage)]);
});
