/**
 * Tests migrations that fail or remain incomplete. The exit code of `sojourn migrate` must say correctly what has
 * become of the domain.
 */

import { describe, expect, test } from "vitest";
import type { ApiErrorBody, DomainRow } from "../../node/contract/api.ts";
import type { FaultPoint } from "../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../testnet/harness/cluster.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";
import { shareCluster } from "./shared-cluster.ts";

let alpha: ClusterHost;
let beta: ClusterHost;
let web: string;

/**
 * Starts two hosts, and for each test a domain on the first one. A migration of this domain leaves blocks for post-copy, that is,
 * sends them only when the domain already runs on the other host.
 */
function stage({ stallTimeoutMs }: { stallTimeoutMs: number }): void {
  const migration = { stallTimeoutMs, remainingBlocksToFreeze: 1024 };
  shareCluster({ names: ["alpha", "beta"], config: { migration } }, async (cluster, name) => {
    [alpha, beta, web] = [cluster.host("alpha"), cluster.host("beta"), name];
    await createDomain(alpha, web, { isBusy: true });
  });
}

/** Runs `migrate` to beta as a user does. It must fail. Returns the exit code and the error. */
async function failure(): Promise<{ exitCode: number | null; error: ApiErrorBody }> {
  const { code, stdout, stderr } = await sojourn(alpha, "migrate", web, "beta", "--json");
  expect(stdout).toBe("");
  return { exitCode: code, error: (JSON.parse(stderr) as { error: ApiErrorBody }).error };
}

function killBetaAt(point: FaultPoint): Promise<unknown> {
  return beta.call("arm-fault", { point, action: "kill" });
}

async function untilItRunsOnBeta(): Promise<void> {
  await until(`${web} runs on beta`, async () => {
    const { state, hostName, migration } = await beta.call("show", { domain: web });
    return state === "running" && hostName === "beta" && migration === undefined ? true : undefined;
  });
  await expectUnharmed(beta, web);
}

describe("when the source gives up waiting after 2 s", () => {
  stage({ stallTimeoutMs: 2000 });

  test("migrate exits with 4 if the destination dies before it confirms the handover, and the domain continues later", async () => {
    await killBetaAt("destination-handover-received");
    const { exitCode, error } = await failure();
    expect({ exitCode, code: error.code }, error.message).toEqual({
      exitCode: 4,
      code: "MIGRATION_UNDECIDED",
    });
    expect(error.message).toContain("beta has not answered for 2 s");
    expect((await alpha.call("show", { domain: web })).state).toBe("undecided");
    // After a restart, alpha's daemon knows beta only by its id, and must look up the name for its reports.
    await alpha.restart();
    const { migration } = await alpha.call("show", { domain: web });
    expect(migration).toMatchObject({ phase: "handing-over", toName: "beta" });
    const recovery = await sojourn(alpha, "recover", web);
    expect(recovery).toMatchObject({
      code: 4,
      stdout: expect.stringContaining("it was handed over to beta, "),
    });
    expect(recovery.stdout).not.toContain("12D3KooW");
    await beta.start();
    await untilItRunsOnBeta();
  });

  test("migrate exits with 3 if the domain runs at the destination, which dies before it has every block; the source is still needed", async () => {
    await killBetaAt("destination-postcopy");
    const { exitCode, error } = await failure();
    expect({ exitCode, code: error.code }, error.message).toEqual({
      exitCode: 3,
      code: "MIGRATION_UNFINISHED",
    });
    expect(error.message).toContain("runs on beta");
    for (const command of [["down", "--if-unneeded"], ["leave"]]) {
      expect(await refusal(alpha, command, "DAEMON_NEEDED")).toMatchObject({
        message: expect.stringContaining(web),
        remedy: expect.stringContaining("`sojourn down`"),
      });
    }
    expect(await sojourn(alpha, "down")).toMatchObject({
      code: 0,
      stdout: expect.stringContaining(`the migration of ${web} has not finished`),
    });
    await alpha.exited();
    await Promise.all([alpha.start(), beta.start()]);
    await untilItRunsOnBeta();
  });
});

// So if `migrate` ends, the reason is not the limit.
describe("when no test reaches the source's time limit", () => {
  stage({ stallTimeoutMs: 600_000 });

  test("migrate exits with 4 if the destination restarts and has lost the guest's memory", async () => {
    await killBetaAt("destination-handover-received");
    const answer = failure();
    await beta.exited();
    for (const pid of processesOf(beta.dataDir)) killQuietly(pid);
    await beta.start();
    const { exitCode, error } = await answer;
    expect({ exitCode, code: error.code }, error.message).toEqual({
      exitCode: 4,
      code: "MIGRATION_UNDECIDED",
    });
    expect(error.message).toContain("beta has no record of the migration any more");
    expect(error.remedy).toContain(`sojourn recover ${web}`);
    expect((await sojourn(alpha, "recover", web)).code).toBe(0);
    await until(`${web} runs on alpha`, async () => {
      const { state, hostName } = await alpha.call("show", { domain: web });
      return state === "running" && hostName === "alpha" ? true : undefined;
    });
    await expectUnharmed(alpha, web);
  });

  test("migrate exits with 4 if the source's data process dies, and the domain's last known state is still shown", async () => {
    // When the data process (the part of the daemon that serves disks and guests) restarts, make it wait for 10 s. The
    // test can then look at the domain's state meanwhile.
    await alpha.restart({ SOJOURN_FAULT: "restoring:stall:10000" });
    await alpha.call("arm-fault", { point: "source-precopy", action: "exit" });
    const { exitCode, error } = await failure();
    expect({ exitCode, code: error.code }, error.message).toEqual({
      exitCode: 4,
      code: "MIGRATION_INTERRUPTED",
    });
    expect(error.message).toContain("not known yet");
    const row = (await sojournJson<DomainRow[]>(alpha, "list")).find(({ name }) => name === web);
    expect(row).toMatchObject({ state: "running", hostName: "alpha", restarting: true });
    const shown = await sojourn(alpha, "show", web);
    expect(shown, shown.stderr).toMatchObject({
      code: 0,
      stdout: expect.stringContaining("data process is restarting"),
    });
    const wanted = await sojourn(alpha, "verify", web, "--json");
    expect(wanted).toMatchObject({ code: 1, stderr: expect.stringContaining("DATA_PROCESS_DOWN") });
    await until("the next data process is there", async () => {
      const { restarting } = await alpha.call("show", { domain: web });
      return restarting ? undefined : true;
    });
    await expectUnharmed(alpha, web);
  });
});
