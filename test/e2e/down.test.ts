/** Tests that `sojourn down` ends the daemon, but not its guests. */

import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { expect, onTestFinished, test } from "vitest";
import { socketsOfDaemons } from "../../node/cli/daemons-here.ts";
import type { DomainDetail, DomainRow, HostInfo } from "../../node/contract/api.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { startTestDaemon } from "../node/api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed, refusal, sojourn } from "./hosts.ts";

test("`sojourn down` ends the daemon but not its domains, and the next daemon takes them over", async () => {
  const cluster = await Cluster.launch({ names: ["alpha"] });
  try {
    const alpha = cluster.host("alpha");
    await createDomain(alpha, "web", { workload: "idle" });
    const pids = alpha.pids();
    await refusal(alpha, ["down", "--if-unneeded"], "DAEMON_NEEDED");
    // With `--all`, the command would also end the daemons of other tests. This is how it finds them.
    expect(socketsOfDaemons(EXECUTABLE).flat()).toContain(alpha.socketPath);
    const { code, stdout } = await sojourn(alpha, "down");
    expect({ code, stdout }).toEqual({
      code: 0,
      stdout: expect.stringMatching(/alpha has ended\n.*: web; disk I\/O of web waits/),
    });
    // When the command returns, both processes of the daemon must have ended.
    for (const pid of pids) expect(() => process.kill(pid, 0)).toThrow("ESRCH");
    await alpha.start();
    await expectUnharmed(alpha, "web");
  } finally {
    await cluster.stop();
  }
});

test("`down --if-unneeded` and `leave` refuse while a VM that has moved away still needs blocks", async () => {
  const migration = { stallTimeoutMs: 2000, remainingBlocksToFreeze: 1024 };
  const cluster = await Cluster.start({ names: ["alpha", "beta"], config: { migration } });
  onTestFinished(() => cluster.stop());
  const alpha = cluster.host("alpha");
  await createDomain(alpha, "web", { isBusy: true });
  await cluster.host("beta").call("arm-fault", { point: "destination-postcopy", action: "kill" });
  expect(await sojourn(alpha, "migrate", "web", "beta")).toMatchObject({ code: 3 });
  for (const command of [["down", "--if-unneeded"], ["leave"]]) {
    expect(await refusal(alpha, command, "DAEMON_NEEDED")).toMatchObject({
      message: expect.stringContaining("web"),
      remedy: expect.stringContaining("`sojourn down`"),
    });
  }
  expect(await sojourn(alpha, "down")).toMatchObject({
    code: 0,
    stdout: expect.stringContaining("the migration of web has not finished"),
  });
});

test("`down --if-unneeded` says how to move a VM away that needs a lease", async () => {
  await using daemon = await startTestDaemon({
    info: () => ({ host: "A", hostName: "alpha" }) as HostInfo,
    list: () => [{ name: "web", host: "A", state: "running", restart: {} } as DomainRow],
    show: () => ({}) as DomainDetail,
  });
  const { stderr } = await runSojourn(["down", "--if-unneeded"], daemon);
  expect(stderr).toContain("`sojourn migrate web HOST`");
});

test("`sojourn down` returns although no process reaps the daemon", async () => {
  const cluster = await Cluster.launch({ names: ["alpha"] });
  onTestFinished(() => cluster.stop());
  const alpha = cluster.host("alpha");
  await alpha.stop();
  // `sleep` becomes the daemon's parent, and never waits for it.
  const up = commandLine(["up", "--data-dir", alpha.dataDir]);
  const parent = spawn("sh", ["-c", '"$@" & exec sleep 600', "sh", ...up], { stdio: "ignore" });
  onTestFinished(() => void parent.kill());
  const { pid } = await until("the daemon answers", () => alpha.call("info", {}).catch(() => undefined));
  expect(await sojourn(alpha, "down")).toMatchObject({ code: 0 });
  expect(readFileSync(`/proc/${pid}/status`, "utf8")).toMatch(/^State:\s+Z/m);
});
