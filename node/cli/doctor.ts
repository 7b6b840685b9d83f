/** `sojourn doctor`: reports what this host can do and what it lacks. It changes nothing and needs no daemon. */

import type { Command } from "commander";
import { dataFolder, defaultDataDir, findSocketPath } from "../config/socket-path.ts";
import { addCommand, printResult, withClient } from "./command.ts";
import type { Finding } from "./doctor/finding.ts";
import { printable } from "./output.ts";

type DoctorOptions = { dataDir?: string; json?: boolean; notify?: boolean };

export function addDoctor(program: Command): void {
  addCommand(program, "doctor", {
    summary: "check this host: what works, what is missing, what that costs, and the remedy",
    example: "sojourn doctor",
  })
    .option(
      "--data-dir <folder>",
      "the host's data folder (default: that of the daemon that SOJOURN_ADDR names, or of the service)",
    )
    .option("--notify", "only send a test message through the running daemon's notify hook")
    .option("--json", "print JSON")
    .addHelpText(
      "after",
      `
Exit codes:
  0  a daemon can run here
  1  it cannot: see the lines that say "missing" and "needed". With --notify: the hook has failed`,
    )
    .action(async ({ dataDir, notify, ...options }: DoctorOptions) => {
      if (notify) return testNotify(dataDir, options);
      const { examineHost } = await import("./doctor/host.ts");
      const named = await namedDaemon();
      const folder = dataFolder(dataDir ?? named?.dataDir ?? defaultDataDir());
      const findings = await examineHost(folder, named?.dataDir === folder ? named : {});
      printResult(options, { findings }, () => formatFindings(findings));
      if (findings.some(({ state, isNeeded = false }) => state === "missing" && isNeeded))
        process.exitCode = 1;
    });
}

async function testNotify(dataDir: string | undefined, options: { json?: boolean }): Promise<void> {
  const env = { SOJOURN_DATA: dataDir };
  const daemon = dataDir === undefined ? {} : { address: findSocketPath({ env }) };
  const { path, failure } = await withClient(daemon, (client) => client.call("notify-test", {}));
  const finding: Finding =
    failure === undefined
      ? { what: "notify", state: "ok", found: `${path} has sent a test message` }
      : {
          what: "notify",
          state: "missing",
          found: `${path} has failed: ${failure}`,
          costs: "this host tells nobody of problems",
          remedy: "the manual's page Notifications has hooks for mail and for a webhook",
        };
  printResult(options, { findings: [finding] }, ({ findings }) => formatFindings(findings));
  if (failure !== undefined) process.exitCode = 1;
}

/**
 * Asks the daemon at the address in SOJOURN_ADDR for its data folder. Returns undefined if the variable is empty, or
 * no daemon answers.
 */
async function namedDaemon(): Promise<{ dataDir: string; socketPath: string } | undefined> {
  const address = process.env.SOJOURN_ADDR;
  if (!address) return undefined;
  const info = await withClient({ address }, (client) => client.call("info", {})).catch(() => undefined);
  return info && { dataDir: info.dataDir, socketPath: address };
}

export function formatFindings(findings: readonly Finding[]): string {
  const whatWidth = Math.max(...findings.map(({ what }) => what.length));
  const stateWidth = "limited".length;
  const indent = " ".repeat(stateWidth + whatWidth + 4);
  const lines = findings.flatMap(({ what, state, found, costs, remedy, isNeeded = false }) => [
    `${state.padEnd(stateWidth)}  ${what.padEnd(whatWidth)}  ${found}${isNeeded && state === "missing" ? " (needed)" : ""}`,
    ...(costs === undefined ? [] : [`${indent}costs   ${costs}`]),
    ...(remedy === undefined ? [] : [`${indent}remedy  ${remedy}`]),
  ]);
  return `${lines.map(printable).join("\n")}\n`;
}
