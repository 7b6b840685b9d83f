/** `sojourn allow`: decides which other hosts may command the VMs of this one. */

import { type Command, InvalidArgumentError, Option } from "commander";
import type { AllowedHost, HostCommand } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { printable, UsageError } from "./output.ts";

const COMMANDS: readonly HostCommand[] = ["start", "stop", "migrate", "cancel"];

type AllowOptions = ApiOptions & { only?: HostCommand[]; maintain?: true; withdraw?: boolean };

export function addAllow(program: Command): void {
  addApiCommand(program, "allow", {
    summary: "let another host command this host's VMs; without a host, list those that may",
    example: "sojourn allow alpha --only migrate,cancel",
  })
    .argument("[host]", "name or id")
    .option("--only <commands>", `these alone, separated by commas: ${COMMANDS.join(", ")}`, commands)
    .addOption(
      new Option("--maintain", "let it reboot or service this host with `sojourn maintain`").conflicts(
        "withdraw",
      ),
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

async function allow(
  host: string | undefined,
  { only, maintain, withdraw, ...options }: AllowOptions,
): Promise<void> {
  if (withdraw && only !== undefined)
    throw new UsageError("--withdraw removes all permissions, and cannot be combined with --only");
  if (host === undefined && (withdraw || only !== undefined))
    throw new UsageError("--withdraw and --only need the name of a host");
  if (host === undefined && maintain) throw new UsageError("--maintain needs the name of a host");
  await withClient(options, async (client) => {
    if (host === undefined) printResult(options, await client.call("allowed", {}), formatAllowed);
    else if (withdraw) {
      const done = await client.call("disallow", { host });
      printResult(
        options,
        done,
        ({ hostName }) => `${printable(hostName)} may no longer run commands on this host\n`,
      );
    } else {
      const row = await client.call("allow", {
        host,
        ...(only !== undefined && { only }),
        ...(maintain && { maintain }),
      });
      printResult(options, row, ({ hostName, commands: all, mayMaintain }) => {
        const rights = [
          all.length > 0 && `${all.join(", ")} this host's VMs`,
          mayMaintain && "have this host serviced or rebooted",
        ];
        return `${printable(hostName)} may ${rights.filter(Boolean).join(", and ")}\n`;
      });
    }
  });
}

function formatAllowed(rows: readonly AllowedHost[]): string {
  if (rows.length === 0) return "no other host may run commands on this one\n";
  return formatFittingTable(
    [
      { title: "HOST", cell: ({ hostName }) => hostName },
      { title: "MAY", cell: (row) => [...row.commands, ...(row.mayMaintain ? ["maintain"] : [])].join(", ") },
      { title: "SINCE", rank: 2, cell: ({ since }) => since },
      { title: "ALLOWED BY", rank: 1, cell: ({ by }) => by },
    ],
    rows,
  );
}
