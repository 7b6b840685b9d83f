/** Tests what `sojourn revoke` does with the hosts that the revoked one had admitted. */

import { spawn } from "node:child_process";
import { expect, test } from "vitest";
import type { Api } from "../../../node/contract/api.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "./run-sojourn.ts";

const HAS_SCRIPT = isInstalled("script");

type Asked = Api["revoke"]["params"];

async function daemonThatRevokes(): Promise<TestDaemon & { asked: Asked[] }> {
  const asked: Asked[] = [];
  const daemon = await startTestDaemon({
    admitted: () => [
      { host: "G", hostName: "gamma", byName: "beta", heardAt: "2026-01-02T03:04:05.678Z" },
      { host: "D", hostName: "delta", byName: "gamma" },
    ],
    revoke: (params) => {
      asked.push(params);
      const excluded = params.withAdmitted ? ["gamma", "delta"] : [];
      return { host: "B", hostName: "beta", members: 1, domains: [], excluded };
    },
  });
  return Object.assign(daemon, { asked });
}

/** Runs the command on a terminal, and answers its question. Returns what the command has printed. */
async function onTerminal(args: string, answer: string, { socketPath }: TestDaemon): Promise<string> {
  const env = { ...environmentOf(), SOJOURN_ADDR: socketPath, SHELL: "/bin/sh" };
  const command = `'${process.execPath}' '${EXECUTABLE}' revoke ${args}`;
  const terminal = spawn("script", ["-qec", command, "/dev/null"], { env });
  let shown = "";
  for await (const chunk of terminal.stdout) {
    const hadAsked = shown.includes("[y/N]");
    shown += String(chunk);
    if (!hadAsked && shown.includes("[y/N]")) terminal.stdin.write(`${answer}\n`);
  }
  return shown;
}

test.skipIf(!HAS_SCRIPT)(
  "`revoke` on a terminal shows which hosts the revoked one had admitted, and asks about them",
  async () => {
    await using daemon = await daemonThatRevokes();
    const shown = await onTerminal("beta", "y", daemon);
    expect(shown).toMatch(/gamma +G +beta +2026-01-02T03:04:05\.678Z/);
    expect(shown).toMatch(/delta +D +gamma +-/);
    expect(shown).toContain("Excluded with it: gamma, delta");
    await onTerminal("beta", "n", daemon);
    expect(await onTerminal("beta --with-admitted", "n", daemon)).toContain("nothing was changed");
    expect(await onTerminal("beta --only", "", daemon)).not.toContain("[y/N]");
    expect(await onTerminal("beta --with-admitted --yes", "", daemon)).not.toContain("[y/N]");
    await onTerminal("beta --force", "y", daemon);
    expect(daemon.asked).toEqual([
      { host: "beta", withAdmitted: true },
      { host: "beta", withAdmitted: false },
      { host: "beta" },
      { host: "beta", withAdmitted: true },
      { host: "beta", withAdmitted: true, force: true },
    ]);
  },
);

test("`revoke --force` warns of a second guest before it says how to bring the VMs back", async () => {
  // A daemon of an earlier version names no host for a VM.
  const domains = [
    { name: "web", copies: ["alpha"] },
    { name: "db", hostName: "gamma", copies: [] },
  ];
  await using daemon = await startTestDaemon({
    revoke: () => ({ host: "B", hostName: "beta", members: 1, domains, excluded: ["gamma"] }),
  });
  const { stdout } = await runSojourn(["revoke", "beta", "--with-admitted", "--force"], daemon);
  expect(stdout).toMatch(/beta may still run web\..*second guest.*\nweb was on beta: .*--adopt/);
  expect(stdout).toMatch(/gamma may still run db\..*second guest.*\ndb was on gamma, .*sojourn restore/);
});

test("`revoke` without a terminal asks nothing, and does what its options say", async () => {
  await using daemon = await daemonThatRevokes();
  for (const args of [["beta"], ["beta", "--with-admitted"], ["beta", "--only"]]) {
    expect((await runSojourn(["revoke", ...args], daemon)).code).toBe(0);
  }
  expect((await runSojourn(["revoke", "beta", "--with-admitted", "--only"], daemon)).code).toBe(2);
  expect(daemon.asked).toEqual([{ host: "beta" }, { host: "beta", withAdmitted: true }, { host: "beta" }]);
});
