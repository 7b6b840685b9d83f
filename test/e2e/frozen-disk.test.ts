/** Tests a host whose file system is frozen for a while, as for a snapshot: it still answers, and keeps its leases. */

import { cpSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import { fencingFolder } from "../../node/data/leases/fencing-launch.ts";
import { readExtensions } from "../../node/fencing/extensions.ts";
import { readSaved } from "../../node/fencing/orders.ts";
import { TIMES } from "../../protocol/failover/claim.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { freeze } from "../../testnet/harness/hanging-disk.ts";
import { killProcessesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { lackFor, SmallDisk } from "../small-disk.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";

let cluster: Cluster | undefined;
let disk: SmallDisk | undefined;
let alpha: ClusterHost;

const lack = lackFor("ext4");

beforeAll(async () => {
  if (lack !== undefined) return;
  disk = new SmallDisk("ext4");
  cluster = await Cluster.start({ names: ["alpha", "beta", "gamma"] });
  alpha = cluster.host("alpha");
  await alpha.stop();
  const dataDir = join(disk.path, "alpha");
  cpSync(alpha.dataDir, dataDir, { recursive: true, filter: (path) => path !== alpha.runDir });
  // The daemon writes its log at once, and systemd's journal takes it also while this disk is frozen.
  const log = join(cluster.folder, "alpha-on-disk.log");
  writeFileSync(log, "");
  symlinkSync(log, `${dataDir}.log`);
  alpha.relocate(dataDir);
  await alpha.start();
});
afterAll(async () => {
  await cluster?.stop();
  if (disk !== undefined) killProcessesOf(disk.path);
  await until("the disk can be removed", async () => {
    try {
      disk?.remove();
      return true;
    } catch {
      return undefined;
    }
  });
});

test.skipIf(lack !== undefined)(
  "a host answers questions about its domains, and keeps their leases, while its file system is frozen",
  async () => {
    await createDomain(alpha, "web", { vbdBytes: 8 << 20, fillBytes: 1 << 20 });
    await alpha.call("protect", { domain: "web", host: "beta", everyMs: 3_600_000 });
    await alpha.call("guard", { domain: "web" });
    await until(
      "web has failover",
      async () => (await alpha.call("show", { domain: "web" })).restart?.state === "ready" || undefined,
    );
    const fuse = fencingFolder(alpha.dataDir);
    const thaw = await freeze(disk!.path);
    try {
      // The guest writes all the time, so the data process soon waits for the disk.
      const rows = await until("the data process waits", async () => {
        const answer = await alpha.call("list", {});
        return answer[0]?.waitsForDisk ? answer : undefined;
      });
      expect(rows).toMatchObject([{ name: "web", state: "running" }]);
      const { advice } = await alpha.call("show", { domain: "web" });
      expect(advice).toContain("waits for a disk");
      expect((await alpha.call("status", {})).counts).toMatchObject({ domains: 1, domainsRunning: 1 });
      for (const method of ["replicas", "metrics", "migrations"] as const) await alpha.call(method, {});
      for (const method of ["history", "custody"] as const) await alpha.call(method, { domain: "web" });
      const { endAtMs } = Object.values(readSaved(fuse).order.wicks)[0]!;
      await until("a lease that was requested after the data process's last one had ended", async () =>
        Object.values(readExtensions(fuse)).find(
          (lease) => lease.endAtMs - TIMES.endMs > endAtMs + TIMES.renewMs,
        ),
      );
    } finally {
      await thaw();
    }
    await until("the data process answers again", async () => {
      const [row] = await alpha.call("list", {});
      return row?.waitsForDisk ? undefined : true;
    });
    await expectUnharmed(alpha, "web");
    expect(readSaved(fuse).endedAtMs).toEqual({});
  },
);
