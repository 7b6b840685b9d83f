/**
 * OWNERSHIP.md §15.8: a migration may write to a copy at the destination only if the source proves that it has the
 * domain. These tests use a member that lies. Its journal was changed, so that it claims another host's domain under
 * a higher generation, that is, as if it had received the domain later than its true host.
 */

import { existsSync } from "node:fs";
import { readdir, rename } from "node:fs/promises";
import { afterAll, beforeAll, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { LevelMetadata } from "../../storage/metadata/metadata.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, sha256, sojourn, vbdPath } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;
let evil: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta", "evil"] });
  [alpha, beta, evil] = ["alpha", "beta", "evil"].map((name) => cluster.host(name)) as [
    ClusterHost,
    ClusterHost,
    ClusterHost,
  ];
});
afterAll(() => cluster?.stop());

/**
 * Changes the journal of `host`. Afterwards the host believes that its own domain `decoy` is the domain `id`, and
 * that it has this domain under `generation`.
 */
async function claim(
  host: ClusterHost,
  decoy: string,
  { id, name, generation }: { id: string; name: string; generation: number },
): Promise<void> {
  await host.call("stop", { domain: decoy });
  await host.stop();
  const paths = hostPaths(host.dataDir);
  const metadata = await LevelMetadata.open({ folder: paths.metadata });
  const record = (await metadata.domains.find(decoy))!;
  const vbds = await metadata.vbds.list(record.id);
  await rename(paths.domainFolder(record.id), paths.domainFolder(id));
  await metadata.domains.remove(record.id, { sync: true });
  await metadata.journal.commit({
    domain: { ...record, id, name, generation },
    vbds: vbds.map((vbd) => ({ ...vbd, domain: id, path: paths.vbdFile(id, vbd.name) })),
  });
  await metadata.close();
  await host.start();
  await cluster.formed();
  await host.call("start", { domain: id });
}

test("a migration from a member that never had the domain does not change the copy that is already there", async () => {
  const { id } = await createDomain(alpha, "web");
  await alpha.call("migrate", { domain: "web", to: "beta" });
  await beta.call("migrate", { domain: "web", to: "alpha" });
  const replica = await vbdPath(beta, "web");
  const before = sha256(replica);
  await createDomain(evil, "decoy");
  await claim(evil, "decoy", { id, name: "web", generation: 50 });

  // First case: the false migration ends before the handover. Nothing of it may be left, and the next migration from
  // the true host must still send only what has changed.
  await beta.call("arm-fault", { point: "destination-before-prepared-persist", action: "kill" });
  const cut = evil.call("migrate", { domain: id, to: "beta" });
  cut.catch(() => undefined);
  await beta.exited();
  await evil.call("cancel", { domain: id });
  await beta.start();
  await cluster.formed();
  await until("beta has deleted what the migration brought", async () => {
    const files = await readdir(hostPaths(beta.dataDir).domainFolder(id));
    return files.filter((name) => name.startsWith("root.raw")).length === 1 || undefined;
  });
  expect(sha256(replica)).toBe(before);
  expect(await alpha.call("migrate", { domain: "web", to: "beta" })).toMatchObject({ rung: "bitmaps" });
  await expectUnharmed(beta, "web");
  await beta.call("migrate", { domain: "web", to: "alpha" });
  const copied = sha256(replica);

  // Second case: the false migration completes. The domain then runs from new files, and the old copy stays as it is.
  expect(await evil.call("migrate", { domain: id, to: "beta" })).toMatchObject({ rung: "allocated" });
  const arrived = await vbdPath(beta, id);
  expect(arrived).not.toBe(replica);
  expect(existsSync(replica)).toBe(true);
  expect(sha256(replica)).toBe(copied);
  await expectUnharmed(alpha, "web");

  // The operator can see that the old copy was kept, and can delete it.
  const kept = new RegExp(`kept copy +${replica}.* generation 4: .*\`sojourn purge web\` deletes it`);
  expect((await sojourn(beta, "show", id)).stdout).toMatch(kept);
  expect((await sojourn(beta, "replicas")).stdout).toContain(replica);
  expect((await sojourn(beta, "purge", id)).stdout).toContain(`deleted ${replica}`);
  expect(existsSync(replica)).toBe(false);
  expect(existsSync(arrived)).toBe(true);
});
