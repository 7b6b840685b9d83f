/** Tests a guest that ends by itself: every host must report it, not only the domain's own. */

import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";

describe("when the process of a guest is killed", () => {
  let cluster: Cluster;
  let alpha: ClusterHost;
  let id: string;

  beforeAll(async () => {
    cluster = await Cluster.start({ names: ["alpha", "beta"] });
    alpha = cluster.host("alpha");
    const made = await alpha.call("create", {
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 4 << 20,
      config: "{}",
      vbds: [{ name: "root", sizeBytes: 1 << 20 }],
    });
    id = made.domain;
  });

  afterAll(() => cluster?.stop());

  async function allSay(state: string): Promise<void> {
    for (const host of cluster.hosts) {
      await until(`${host.name} says ${state}`, async () => {
        const rows = await host.call("list", {});
        return rows.find((row) => row.id === id)?.state === state ? true : undefined;
      });
    }
  }

  function killGuest(): void {
    const [pid] = processesOf(alpha.runDir);
    expect(pid).toBeGreaterThan(1);
    process.kill(pid!, "SIGKILL");
  }

  test("if the process of a guest is killed, all hosts show its domain as crashed", async () => {
    await allSay("running");
    killGuest();
    await allSay("crashed");
  });

  test("if a guest is killed during a migration, that fails, and the domain can be started again at once", async () => {
    await alpha.call("start", { domain: id });
    const options = { bandwidthMaxBytesPerSecond: 1024 };
    const isOver = expect(alpha.call("migrate", { domain: id, to: "beta", options })).rejects.toMatchObject({
      code: "MIGRATION_FAILED",
      message: expect.stringMatching(/its guest ended.* stays on alpha/),
      remedy: expect.stringContaining("sojourn start web"),
    });
    await until("it is copied", async () => {
      const { migration } = await alpha.call("show", { domain: id });
      return migration?.phase === "pre-copy" ? true : undefined;
    });
    killGuest();
    await isOver;
    await alpha.call("start", { domain: id });
    await allSay("running");
    killGuest();
    await allSay("crashed");
  });

  test("a host that lost its power tells the others that its guest has crashed as soon as it is back", async () => {
    await alpha.call("start", { domain: id });
    await allSay("running");
    await alpha.kill9();
    killGuest();
    await alpha.start();
    // The data process looks at its guests only now and then. Suspend it, so that it cannot correct the first word.
    const [, dataProcess] = alpha.pids();
    process.kill(dataProcess!, "SIGSTOP");
    try {
      await until("beta says crashed", async () => {
        const [row] = await cluster.host("beta").call("list", {});
        return row?.state === "crashed" ? true : undefined;
      });
    } finally {
      process.kill(dataProcess!, "SIGCONT");
    }
  });

  test("all hosts show a killed guest as crashed, even if the daemon has restarted since the guest's start", async () => {
    await alpha.call("start", { domain: id });
    await allSay("running");
    await alpha.restart();
    await allSay("running");
    killGuest();
    await allSay("crashed");
  });
});
