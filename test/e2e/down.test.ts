/** Tests that `sojourn down` ends the daemon, but not its guests. */

import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { afterAll, beforeAll, expect, onTestFinished, test } from "vitest";
import { socketsOfDaemons } from "../../node/cli/daemons-here.ts";
import type { DomainDetail, DomainRow, HostInfo } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { startTestDaemon } from "../node/api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed, refusal, sojourn } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.launch({ names: ["alpha"] });
  alpha = cluster.host("alpha");
});
afterAll(() => cluster?.stop());

test("`sojourn down` ends the daemon but not its domains, and the next daemon takes them over", async () => {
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
  await alpha.stop();
  // `sleep` becomes the daemon's parent, and never waits for it.
  const up = commandLine(["up", "--data-dir", alpha.dataDir]);
  const parent = spawn("sh", ["-c", '"$@" & exec sleep 600', "sh", ...up], { stdio: "ignore" });
  onTestFinished(() => void parent.kill());
  const { pid } = await until("the daemon answers", () => alpha.call("info", {}).catch(() => undefined));
  expect(await sojourn(alpha, "down")).toMatchObject({ code: 0 });
  expect(readFileSync(`/proc/${pid}/status`, "utf8")).toMatch(/^State:\s+Z/m);
});
