/** Flags that earlier releases had under other names. Those names keep working, and the help mentions them. */

import { type Command, Option } from "commander";

/** For each command: today's flag, and its former name. */
export const FORMER_FLAGS: Readonly<Record<string, Readonly<Record<string, string>>>> = {
  create: { "--disk": "--vbd" },
  set: { "--disk": "--vbd", "--rename-disk": "--rename-vbd", "--remove-disk": "--remove-vbd" },
  protect: { "--failover": "--restart", "--no-failover": "--no-restart" },
  status: { "--mute": "--put-away", "--unmute": "--bring-back" },
};

/** Adds a hidden option for each former name. Both names set the same value, so one command line may mix them. */
export function addFormerFlags(command: Command): void {
  for (const [flag, formerFlag] of Object.entries(FORMER_FLAGS[command.name()] ?? {})) {
    const option = command.options.find(({ long }) => long === flag)!;
    const former = new Option(option.flags.replace(flag, formerFlag)).hideHelp();
    former.attributeName = () => option.attributeName();
    if (option.parseArg !== undefined) former.argParser(option.parseArg);
    option.description += ` (also ${formerFlag})`;
    command.addOption(former);
  }
}
