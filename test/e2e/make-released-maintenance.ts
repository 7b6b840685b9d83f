/**
 * Makes released-maintenance.tar.gz: the data folders of two hosts of 0.5.0, with checksums, labels and a backup. Both
 * lose power while `sojourn maintain` runs the hook of `alpha`. Run it again only if the test needs more data in them:
 * `npx node test/e2e/make-released-maintenance.ts`. A QEMU in the same network namespace makes `maintain` refuse.
 */

import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { sojournJson } from "../../testnet/harness/executable.ts";
import { guestIsFilled } from "../../testnet/harness/guest.ts";
import { killProcessesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { releasedProgram } from "./released-program.ts";
import { storeCluster } from "./stored-cluster.ts";

const HOOK = '#!/bin/sh\necho ran >>"$(dirname "$0")/../../hook-runs"\nsleep 600\n';

const build = await releasedProgram("e5120dfa");
const cluster = await Cluster.start({
  names: ["alpha", "beta"],
  build,
  config: { http: { listen: "none" } },
});
try {
  await fill(cluster.host("alpha"));
  for (const host of cluster.hosts) await host.kill9();
  killProcessesOf(cluster.folder);
  storeCluster(cluster, join(import.meta.dirname, "released-maintenance.tar.gz"), ["backup", "hook-runs"]);
} finally {
  await cluster.stop();
}

async function fill(alpha: ClusterHost): Promise<void> {
  const type = (...words: string[]): Promise<unknown> =>
    sojournJson([...words, "--address", alpha.socketPath], { build });
  for (const host of cluster.hosts) await host.call("label-host", { labels: { site: "a", rack: host.name } });
  for (const name of ["web", "db"]) {
    await alpha.call("create", {
      name,
      hypervisor: "wasm",
      memoryBytes: 8 << 20,
      vbds: [{ name: "root", sizeBytes: 4 << 20 }],
      config: JSON.stringify({ workload: "idle", opsPerSecond: 0, fillBytes: 16 << 10 }),
    });
    await guestIsFilled(alpha, { domain: name, onFigures: () => {} });
  }
  await type("label", "web", "tier=front", "--require", "site=a", "--group", "shop");
  await type("stop", "db");
  await type("protect", "db", "--on", "beta", "--every", "1h");
  await until("a point", async () => (await alpha.call("points", { domain: "db" }))[0]?.point);
  await type("check", "db");
  await type("backup", "db", "--to", join(cluster.folder, "backup"));
  mkdirSync(join(alpha.dataDir, "hooks"), { recursive: true });
  writeFileSync(join(alpha.dataDir, "hooks", "maintain"), HOOK, { mode: 0o700 });
  await type("maintain", "alpha", "--yes", "--detach");
  await until("the hook runs", () => existsSync(join(cluster.folder, "hook-runs")));
}
