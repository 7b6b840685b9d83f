/**
 * Tests that parts of the control process write nothing after they have stopped: everything that they had begun to
 * write must be on the disk by then.
 */

import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { allowedHostsFile, clusterFile, keyFile } from "../../../node/config/data-folder.ts";
import { AllowedHosts } from "../../../node/control/cluster/allowed-hosts.ts";
import { HostCluster } from "../../../node/control/cluster/host-cluster.ts";
import { systemClock } from "../../../node/system/clock.ts";
import { NO_LOG } from "../../../node/system/log.ts";
import { loadOrCreateIdentity } from "../../../node/transport/identity.ts";

let dataDir: string;
beforeEach(() => {
  dataDir = mkdtempSync(join(tmpdir(), "sojourn-endings-"));
});
afterEach(() => rmSync(dataDir, { recursive: true }));

test("the cluster's file is written before the control process stops", async () => {
  const identity = await loadOrCreateIdentity(keyFile(dataDir));
  const parts = {
    dataDir,
    hostName: "alpha",
    identity,
    clock: systemClock,
    log: NO_LOG,
    audit: { add() {} },
  };
  const host = await HostCluster.load(parts);
  void host.cluster.create({ name: "alpha", addresses: { control: [], data: [] } });
  await host.stop();
  expect(existsSync(clusterFile(dataDir))).toBe(true);
});

test("the list of hosts that may command this one is written before the control process stops", async () => {
  const allowed = new AllowedHosts(allowedHostsFile(dataDir), NO_LOG);
  void allowed.allow({ host: "B", commands: ["start"], since: "2026-01-02T03:04:05Z", by: "root" });
  await allowed.idle();
  expect(existsSync(allowedHostsFile(dataDir))).toBe(true);
});
