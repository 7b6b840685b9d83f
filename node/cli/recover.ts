/**
 * `sojourn recover`: if a migration was interrupted while it handed a VM over, asks both hosts, and finishes or undoes
 * the migration.
 */

import { type Command, InvalidArgumentError, Option } from "commander";
import type { RecoverReport } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { printable } from "./output.ts";
import { EXIT_UNDECIDED, isUndecided, recoverHost } from "./recover-host.ts";

type RecoverOptions = ApiOptions & {
  adopt?: boolean;
  reason?: string;
  althoughAlive?: boolean;
  althoughOlder?: boolean;
  dropPoints?: boolean;
  point?: string;
  host?: string;
  yes?: boolean;
  on?: string;
};

export function addRecover(program: Command): void {
  addApiCommand(program, "recover", {
    summary: "bring back a VM whose host is dead, or finish or undo an interrupted migration",
    example: "sojourn recover web\n  sojourn recover --host beta --adopt",
  })
    .argument("[vm]", "name or id")
    .addOption(
      new Option(
        "--host <host>",
        "all VMs of this lost host: show their best replicas; with --adopt, run each VM there",
      ).conflicts(["on", "point", "althoughOlder"]),
    )
    .option("--yes", "with --host: ask no question")
    .option(
      "--adopt",
      "run the VM here, although the other host does not answer; first make sure that it does not run there",
    )
    .option("--on <host>", "do this on that host, such as one with a replica, instead of this one")
    .option("--reason <text>", "with --adopt: why you are certain; recorded with your name and the time")
    .option(
      "--although-alive",
      "with --adopt: adopt it although the other host is alive; first end the VM there by hand",
    )
    .option(
      "--although-older",
      "with --adopt: use this host's replica although another host has a newer or sounder one, which is then given up",
    )
    .option("--point <name>", "with --adopt: go on from this older recovery point, such as 7.380")
    .option(
      "--drop-points",
      "with --adopt: delete this host's other recovery points, instead of copying them first",
    )
    .action((domain: string | undefined, options: RecoverOptions) => {
      if (domain !== undefined && options.host === undefined) return recover(domain, options);
      if (domain === undefined && options.host !== undefined) return recoverHost(options.host, options);
      throw new InvalidArgumentError("name either a VM, or with --host the host that is lost");
    });
}

async function recover(domain: string, options: RecoverOptions): Promise<void> {
  const { adopt = false, reason, althoughAlive, althoughOlder, dropPoints, point } = options;
  if (adopt !== (reason !== undefined))
    throw new InvalidArgumentError("--adopt and --reason must be given together");
  if ((althoughAlive || althoughOlder) && !adopt)
    throw new InvalidArgumentError("--although-alive and --although-older need --adopt");
  if (point !== undefined && !adopt) throw new InvalidArgumentError("--point needs --adopt");
  if (dropPoints && !adopt) throw new InvalidArgumentError("--drop-points needs --adopt");
  await withClient(options, async (client) => {
    const insists = {
      ...(althoughAlive && { althoughAlive }),
      ...(althoughOlder && { althoughOlder }),
      ...(dropPoints && { dropPoints }),
      ...(point !== undefined && { point }),
    };
    const params = reason === undefined ? { domain } : { domain, adopt: { reason, ...insists } };
    const report = await client.call("recover", params, { onHost: options.on });
    printResult(options, report, formatReport);
    if (isUndecided(report)) process.exitCode = EXIT_UNDECIDED;
  });
}

function formatReport({ name, found, did, where, advice }: RecoverReport): string {
  const lines = [
    ...found.map((line) => `found  ${line}`),
    ...(did.length === 0 ? ["did    nothing"] : did.map((line) => `did    ${line}`)),
    `now    ${name} is ${where === "unknown" || where === "conflict" ? where : `on ${where}`}`,
    ...(advice === undefined ? [] : [`       ${advice}`]),
  ];
  return `${lines.map(printable).join("\n")}\n`;
}
