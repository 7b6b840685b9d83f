/** `sojourn info` and `sojourn version`: which daemon and which version of Sojourn run on this host. */

import type { Command } from "commander";
import type { HostInfo } from "../contract/api.ts";
import { VERSION } from "../version.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatDuration } from "./format.ts";
import { formatFields, printable } from "./output.ts";

export function addInfo(program: Command): void {
  addApiCommand(program, "info", {
    summary: "show this host: its daemon, its addresses and its hypervisors",
    example: "sojourn info",
  }).action((options: ApiOptions) =>
    withClient(options, async (client) => {
      printResult(options, await client.call("info", {}), formatInfo);
    }),
  );
  addApiCommand(program, "version", {
    summary: "print the version of this command, and of the daemon if one answers",
    example: "sojourn version",
  }).action(async (options: ApiOptions) => {
    const daemon = await withClient(options, (client) => client.call("info", {})).catch(() => undefined);
    const versions = {
      version: VERSION,
      ...(daemon && { daemonVersion: daemon.version, protocolVersion: daemon.protocolVersion }),
    };
    printResult(options, versions, () => formatVersions(daemon));
  });
}

function formatInfo(info: HostInfo): string {
  const upMs = Date.now() - Date.parse(info.startedAt);
  return `${printable(info.hostName)} (${printable(info.host)})\n${formatFields([
    ["daemon", `version ${info.version}, process ${info.pid}, runs for ${formatDuration(Math.max(0, upMs))}`],
    ["data folder", info.dataDir],
    ["cluster", info.cluster ?? "none: `sojourn invite` begins one, `sojourn join` enters one"],
    ["addresses", info.addresses.join(", ") || "none"],
    ["hypervisors", info.hypervisors.join(", ")],
    ["VMs", info.domains.toString()],
  ])}`;
}

function formatVersions(daemon: HostInfo | undefined): string {
  const answer =
    daemon === undefined
      ? "no daemon answers"
      : `daemon ${printable(daemon.version)}, protocol ${daemon.protocolVersion}`;
  return `sojourn ${VERSION}; ${answer}\n`;
}
