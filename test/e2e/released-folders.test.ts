/**
 * Tests that the present version can use data folders of released versions. The folders are those of two hosts after a
 * power failure, and are opened at another path. They were made by `make-released-*.ts` and are stored here, so that the
 * test also runs without the repository's history.
 */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import type { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { HAS_ASSEMBLER, QEMU_EXECUTABLE, saidBy } from "../node/hypervisors/qemu/sector-guest.ts";
import { flipBit } from "../rot.ts";
import { expectUnharmed, refusal, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";
import { startStoredCluster } from "./stored-cluster.ts";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;

function useArchive(name: string): void {
  beforeAll(async () => {
    cluster = await startStoredCluster(join(import.meta.dirname, name));
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  });
  afterAll(() => cluster?.stop());
}

describe("0.1.0", () => {
  useArchive("released-folders.tar.gz");

  test("data folders of the released version still have all of their domains", async () => {
    const rows = await alpha.call("list", {});
    expect(
      Object.fromEntries(rows.map(({ name, hostName, state }) => [name, `${state} on ${hostName}`])),
    ).toEqual({
      home: "shutoff on alpha",
      lost: "crashed on alpha",
      vm: "shutoff on alpha",
      pvh: "unknown on alpha",
      visitor: "shutoff on beta",
      cut: "undecided on beta",
    });
  });

  test("recover decides about a handover that was interrupted under the released version", async () => {
    expect(await alpha.call("recover", { domain: "cut" })).toMatchObject({ where: "alpha" });
    await expectUnharmed(alpha, "cut");
  });

  test("domains of the released version start with all their data, whether they were off or lost power", async () => {
    for (const name of ["home", "lost"]) {
      await alpha.call("start", { domain: name });
      await expectUnharmed(alpha, name);
      expect(await vbdPath(alpha, name)).toContain(alpha.dataDir);
    }
  });

  test("copies of the released version are compared by hashes, because their folder was copied", async () => {
    await beta.call("start", { domain: "visitor" });
    expect(await beta.call("migrate", { domain: "visitor", to: "alpha" })).toMatchObject({ rung: "hashes" });
    await expectUnharmed(alpha, "visitor");
  });

  test("a Xen domain of the released version stays known on a host without Xen, but cannot start there", async () => {
    const { vbdFiles } = await alpha.call("show", { domain: "pvh" });
    expect(vbdFiles).toMatchObject([{ name: "xvda", path: "/dev/vg0/pvh" }]);
    await refusal(alpha, ["start", "pvh"], "HYPERVISOR_UNSUPPORTED");
  });

  test.skipIf(QEMU_EXECUTABLE === undefined || !HAS_ASSEMBLER)(
    "a QEMU domain of the released version starts",
    async () => {
      const { id } = await alpha.call("show", { domain: "vm" });
      await alpha.call("start", { domain: "vm" });
      const log = join(alpha.runDir, id, "console.log");
      await until("its guest works", async () => ((await saidBy(log)).rounds >= 2 ? true : undefined));
      expect(await saidBy(log)).toMatchObject({ faults: 0 });
    },
  );
});

describe("0.5.0, in the middle of a maintenance run", () => {
  useArchive("released-maintenance.tar.gz");

  test("hosts and VMs keep their labels and rules", async () => {
    expect(await beta.call("label-host", { labels: {} })).toMatchObject({
      labels: { site: "a", rack: "beta" },
    });
    expect(await beta.call("show", { domain: "web" })).toMatchObject({
      hostName: "beta",
      labels: { tier: "front" },
      requires: { site: "a" },
      group: "shop",
    });
  });

  test("the run is known, does not repeat its hook, and keeps VMs from starting until it is ended", async () => {
    const [run] = await until("beta hears that the hook has failed", async () => {
      const runs = await beta.call("maintenance-runs", {});
      return runs[0]?.turns[0]?.hasFailed ? runs : undefined;
    });
    expect(run).toMatchObject({ state: "stopped", turns: [{ hostName: "alpha", step: "servicing" }] });
    await refusal(alpha, ["start", "db"], "HOST_SERVICED");
    await beta.call("end-maintain", {});
    await until("the run has ended", async () => {
      const [{ state = "ended", turns = [] } = {}] = await alpha.call("maintenance-runs", {});
      // A VM's home expires as the archive gets older. Then the run asks the operator to move the VM.
      if (turns[0]?.says.includes("web is still on beta"))
        await beta.call("migrate", { domain: "web", to: "alpha" }).catch(() => undefined);
      return state === "ended";
    });
    expect(await alpha.call("label-host", { labels: {} })).not.toHaveProperty("maintenance");
    expect(readFileSync(join(cluster.folder, "hook-runs"), "utf8")).toBe("ran\n");
  });

  test("the stored checksums find damage in a replica and in a backup", async () => {
    const good = sha256(await vbdPath(alpha, "db"));
    const replica = await vbdPath(beta, "db");
    flipBit(replica, 1 << 20);
    // Without checksums, the check would report a conflict, and mend nothing.
    expect(await alpha.call("check", { domain: "db" })).toMatchObject({ ok: true });
    expect(sha256(replica)).toBe(good);

    const backup = join(cluster.folder, "backup");
    expect(await sojournJson(alpha, "check", "--from", backup)).toMatchObject({ ok: true, isComplete: true });
    flipBit(join(backup, "root.raw"), 1 << 20);
    expect(await sojourn(alpha, "check", "--from", backup)).toMatchObject({ code: 1 });
  });

  test("its VMs start with all their data", async () => {
    for (const domain of ["web", "db"]) {
      await alpha.call("start", { domain });
      await expectUnharmed(alpha, domain);
    }
  });
});
