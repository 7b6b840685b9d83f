/** `sojourn allow`: decides which other hosts may command the VMs of this one. */

import { type Command, InvalidArgumentError, Option } from "commander";
import { lastingPath } from "../config/typed-paths.ts";
import type { AllowedHost, HostCommand, NamedHost } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { namedHost } from "../contract/named-host.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { printable, UsageError } from "./output.ts";

const COMMANDS: readonly HostCommand[] = ["start", "stop", "migrate", "cancel"];

type Changed = AllowedHost | NamedHost;
type AllowOptions = ApiOptions & {
  only?: HostCommand[];
  maintain?: true;
  admin?: true;
  withdraw?: boolean;
  folder?: string;
};

export function addAllow(program: Command): void {
  addApiCommand(program, "allow", {
    summary: "let other hosts command this host's VMs; without a host, list those that may",
    example: "sojourn allow alpha beta --admin",
  })
    .argument("[host...]", "name or id")
    .addOption(
      new Option(
        "--admin",
        "let it run every command about a VM here; it is then as trusted as root",
      ).conflicts(["only", "withdraw"]),
    )
    .option("--only <commands>", `these alone, separated by commas: ${COMMANDS.join(", ")}`, commands)
    .addOption(
      new Option("--maintain", "let it reboot or service this host with `sojourn maintain`").conflicts(
        "withdraw",
      ),
    )
    .addOption(
      new Option(
        "--folder <folder>",
        "instead of a host: let the schedules of backups write there",
      ).conflicts(["only", "maintain", "admin"]),
    )
    .option("--withdraw", "take it back")
    .addHelpText(
      "after",
      `
At first no host may. \`drain\` needs stop and migrate, \`undrain\` needs start, \`reboot\` needs stop and start.
A host that is revoked or leaves loses this right.`,
    )
    .action(allow);
}

function commands(text: string): HostCommand[] {
  return text.split(",").map((word) => {
    const name = word.trim();
    const found = COMMANDS.find((command) => command === (name === "shutdown" ? "stop" : name));
    if (found !== undefined) return found;
    throw new InvalidArgumentError(`There is no command "${name}" to allow: use ${COMMANDS.join(", ")}.`);
  });
}

async function allow(names: readonly string[], { withdraw, ...options }: AllowOptions): Promise<void> {
  const { only, maintain, admin, folder } = options;
  if (folder !== undefined && names.length > 0)
    throw new UsageError("--folder is about this host, and takes no other");
  if (folder !== undefined) {
    const params = { folder: await lastingPath(folder), ...(withdraw && { withdraw }) };
    return withClient(options, async (client) =>
      printResult(options, await client.call("allow-folder", params), formatFolders),
    );
  }
  if (withdraw && only !== undefined)
    throw new UsageError("--withdraw removes all permissions, and cannot be combined with --only");
  if (names.length === 0 && (withdraw || only !== undefined))
    throw new UsageError("--withdraw and --only need the name of a host");
  if (names.length === 0 && (maintain || admin))
    throw new UsageError(`--${admin ? "admin" : "maintain"} needs the name of a host`);
  const rights = { ...(only && { only }), ...(maintain && { maintain }), ...(admin && { admin }) };
  await withClient(options, async (client) => {
    if (names.length === 0) {
      const [rows, folders] = await Promise.all([
        client.call("allowed", {}),
        client.call("allowed-folders", {}),
      ]);
      return printResult(
        options,
        rows,
        () => formatAllowed(rows) + (folders.length > 0 ? formatFolders(folders) : ""),
      );
    }
    const hosts =
      names.length === 1 ? names : await otherHosts(client, names, { onlyAllowed: withdraw === true });
    const rows: Changed[] = [];
    for (const host of hosts)
      rows.push(
        await (withdraw ? client.call("disallow", { host }) : client.call("allow", { host, ...rights })),
      );
    printResult(options, names.length === 1 ? rows[0] : rows, () => rows.map(formatChange).join(""));
  });
}

/**
 * Returns the ids of the named hosts. A mistyped name throws before anything is changed. This host is left out, so that
 * one command fits every host.
 */
async function otherHosts(
  client: ControlClient,
  names: readonly string[],
  { onlyAllowed }: { onlyAllowed: boolean },
): Promise<string[]> {
  const members = await client.call("hosts", {});
  const others = names.map((name) => namedHost(members, name)).filter(({ self }) => !self);
  const ids = [...new Set(others.map(({ host }) => host))];
  if (!onlyAllowed) return ids;
  const allowed = await client.call("allowed", {});
  return ids.filter((id) => allowed.some(({ host }) => host === id));
}

function formatFolders(folders: readonly string[]): string {
  return `the schedules of backups may write to ${printable(folders.join(", ")) || "no folder"} on this host\n`;
}

function formatChange(row: Changed): string {
  const name = printable(row.hostName);
  if (!("commands" in row)) return `${name} may no longer run commands on this host\n`;
  const commands = row.commands.length > 0 && `${row.commands.join(", ")} this host's VMs`;
  const rights = [
    row.isAdmin ? "run every command about a VM here, and is as trusted as root" : commands,
    row.mayMaintain && "have this host serviced or rebooted",
  ].filter(Boolean);
  return `${name} may ${(row.isAdmin ? rights.toReversed() : rights).join(", and ")}\n`;
}

function rightsOf({ commands, isAdmin, mayMaintain }: AllowedHost): string {
  return [...(isAdmin ? ["admin"] : commands), ...(mayMaintain ? ["maintain"] : [])].join(", ");
}

function formatAllowed(rows: readonly AllowedHost[]): string {
  if (rows.length === 0) return "no other host may run commands on this one\n";
  return formatFittingTable(
    [
      { title: "HOST", cell: ({ hostName }) => hostName },
      { title: "MAY", cell: rightsOf },
      { title: "SINCE", rank: 2, cell: ({ since }) => since },
      { title: "ALLOWED BY", rank: 1, cell: ({ by }) => by },
    ],
    rows,
  );
}
