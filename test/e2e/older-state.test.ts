/**
 * Tests a host whose data folder comes back from a backup, while its domain has been elsewhere since. The old disk must
 * not start unnoticed, whether the other host answers at once or later.
 */

import { cp, rm } from "node:fs/promises";
import { expect, test } from "vitest";
import type { RecoverReport } from "../../node/contract/api.ts";
import { killProcessesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sojourn, sojournJson } from "./hosts.ts";
import { alpha, beta, startTwoHosts } from "./two-hosts.ts";

startTwoHosts();

/** Copies alpha's data folder while its daemon is down. Returns the path of the copy. */
async function backUp(): Promise<string> {
  const backup = `${alpha.dataDir}-backup-${Date.now()}`;
  await alpha.stop();
  await copy(alpha.dataDir, backup);
  return backup;
}

/** Replaces alpha's data folder by the copy, as after the loss of its disk. Its guests end. */
async function restore(backup: string): Promise<void> {
  await alpha.stop();
  killProcessesOf(alpha.dataDir);
  await rm(alpha.dataDir, { recursive: true });
  await copy(backup, alpha.dataDir);
}

function copy(from: string, to: string): Promise<void> {
  // Sockets cannot be copied.
  return cp(from, to, { recursive: true, preserveTimestamps: true, filter: (path) => path !== alpha.runDir });
}

/** Runs a command on alpha that must fail because alpha has an older state. Returns the message. */
async function refused(...args: string[]): Promise<string> {
  const { code, stderr } = await sojourn(alpha, ...args);
  expect({ code, stderr }).toMatchObject({ code: 4, stderr: expect.stringContaining("DOMAIN_OUTDATED") });
  return stderr;
}

test("a host that gets an older data folder back starts no older disk unnoticed, and recover offers each copy", async () => {
  await createDomain(alpha, "web");
  await sojournJson(alpha, "stop", "web");
  const backup = await backUp();
  await alpha.start();
  await sojournJson(alpha, "start", "web");
  await sojournJson(alpha, "migrate", "web", "beta");
  await sojournJson(beta, "migrate", "web", "alpha");
  await sojournJson(alpha, "stop", "web");

  await restore(backup);
  await alpha.start();
  // Start the domain at once, as a boot of the host does. Alpha has to ask before, because its own records know of no
  // other host that had the domain.
  expect(await refused("start", "web")).toMatch(
    /here is of generation 1, last written .*has already run the later generation 3; beta has a replica of generation 2, of/,
  );
  await refused("backup", "web", "--to", `${backup}-disks`);
  await refused("export", "web", `${backup}.export`);

  // If no other host can be reached, the domain has to start.
  await restore(backup);
  await beta.stop();
  await alpha.start();
  await sojournJson(alpha, "start", "web");
  await beta.start();
  const { wants } = await until("alpha's status names the newer replica", async () => {
    const status = await alpha.call("status", {});
    return status.isFine ? undefined : status;
  });
  expect(wants[0]).toMatchObject({ domain: "web", remedy: expect.stringContaining("sojourn recover web") });
  // The guest runs nowhere else, so it goes on, but its disk must not replace beta's newer copy.
  await expectUnharmed(alpha, "web");
  await refused("migrate", "web", "beta");
  await sojournJson(alpha, "backup", "web", "--to", `${backup}-disks`);
  await sojournJson(alpha, "stop", "web");
  await refused("start", "web");
  expect((await alpha.call("show", { domain: "web" })).advice).toMatch(
    /^OLDER STATE: .*beta has a replica of/,
  );
  await until("beta shows the VM as it is on alpha", async () => {
    const [row] = await beta.call("list", {});
    return row?.state === "shutoff" || undefined;
  });

  const report = JSON.parse((await sojourn(alpha, "recover", "web", "--json")).stdout) as RecoverReport;
  expect(report).toMatchObject({ decision: "wait", did: [], adoption: { from: "disk", generation: 4 } });
  expect(report.advice).toContain("on beta runs the newer replica");
  const word = ["recover", "web", "--adopt", "--reason", "alpha had an old backup"];
  expect((await sojourn(alpha, ...word)).stderr).toContain("adopt the VM on beta");
  await sojournJson(beta, ...word);
  await expectUnharmed(beta, "web");
  await until("alpha gives its older state up", async () => {
    const { advice } = await alpha.call("show", { domain: "web" });
    return advice.startsWith("FENCED") || undefined;
  });
  expect(await refusal(alpha, ["start", "web"], "COMMANDS_NOT_TAKEN")).toBeDefined();
});

test("a domain is not lost from sight if the backup does not know that its host had it", async () => {
  // The first domain was on beta when the backup was made, and alpha had a copy. The second had never been on alpha.
  await createDomain(alpha, "away");
  await sojournJson(alpha, "migrate", "away", "beta");
  await createDomain(beta, "late");
  const backup = await backUp();
  await alpha.start();
  for (const name of ["away", "late"]) await sojournJson(beta, "migrate", name, "alpha");
  await restore(backup);
  await alpha.start();
  for (const name of ["away", "late"]) {
    await until(`beta does not show ${name} as running`, async () => {
      const row = (await beta.call("list", {})).find((each) => each.name === name);
      return row?.state === "crashed" || undefined;
    });
    expect((await sojourn(beta, "status", name)).code).toBe(1);
    expect(await refused("start", name)).toContain("beta has a replica of generation");
    const report = JSON.parse((await sojourn(alpha, "recover", name, "--json")).stdout) as RecoverReport;
    expect(report.advice).toContain("on beta runs");
    await sojournJson(beta, "recover", name, "--adopt", "--reason", "alpha had an old backup");
    await expectUnharmed(beta, name);
  }
});
