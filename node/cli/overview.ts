/** The text of `sojourn --help`: one line for each command, grouped by what a person wants to do. */

import { COMMAND_GROUPS } from "./commands.ts";

/** Each group's commands with their lines. */
export const GROUPS: readonly { title: string; commands: Readonly<Record<string, string>> }[] =
  COMMAND_GROUPS.map(({ title, commands }) => ({
    title,
    commands: Object.fromEntries(Object.entries(commands).map(([name, { line }]) => [name, line])),
  }));

export const DESCRIPTION = "Live migration, replication and failover for VMs with local disks.";

const NAME_COLUMNS = 14;

export function overview({ all }: { all: boolean }): string {
  const groups = COMMAND_GROUPS.map(({ title, commands }) => {
    const lines = Object.entries(commands)
      .filter(([, { isRare }]) => all || !isRare)
      .map(([name, { line }]) => `  ${name.padEnd(NAME_COLUMNS)}${line}`);
    return `${title}:\n${lines.join("\n")}`;
  });
  const more = [
    "`sojourn COMMAND --help` shows the options of a command.",
    ...(all ? [] : ["`sojourn help --all` also lists the commands for tests and debugging."]),
  ].join("\n");
  return `Usage: sojourn COMMAND [options]\n\n${DESCRIPTION}\n\n${groups.join("\n\n")}\n\n${more}\n`;
}
