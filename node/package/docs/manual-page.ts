/** The manual page `sojourn(1)` in roff, from the command line's definitions. */

import type { Command, Option } from "commander";
import { ownOptions } from "../../cli/command.ts";

export function manualPage(program: Command): string {
  return `${[
    '.\\" Written by `npm run docs`.',
    ".TH SOJOURN 1",
    ".SH NAME",
    "sojourn \\- live migration, replication and failover for VMs with local disks",
    ".SH SYNOPSIS",
    ".B sojourn",
    ".I command",
    "[\\fIoptions\\fR]",
    ".SH DESCRIPTION",
    roff(program.description()),
    ".PP",
    "Name a VM or a host by its name or id.",
    "Commands that ask a daemon also take \\fB\\-\\-address\\fR \\fIsocket\\fR and \\fB\\-\\-json\\fR.",
    ".SH COMMANDS",
    ...program.commands.flatMap(sectionOf),
    ".SH EXIT STATUS",
    ".TP\n0\ndone",
    ".TP\n1\nfailed; a VM that was to move is safe at the source",
    ".TP\n2\nthe command line is wrong",
    ".TP\n3\nfailed; the VM is safe at the destination",
    ".TP\n4\nundecided: \\fBsojourn recover\\fR says where the VM is",
    ".SH ENVIRONMENT",
    ".TP\n.B SOJOURN_ADDR\nthe daemon's control socket",
    ".TP\n.B SOJOURN_DATA\nthe data folder",
  ].join("\n")}\n`;
}

function sectionOf(command: Command): string[] {
  const options = ownOptions(command);
  return [
    `.SS "sojourn ${roff(`${command.name()} ${command.usage()}`)}"`,
    roff(command.description()),
    ...explainedArguments(command).flatMap(([name, text]) => [".TP", `.I ${roff(name)}`, roff(text)]),
    ...options.flatMap(optionLines),
  ];
}

/** Returns the command's arguments with their descriptions, without those that are just a VM's or host's name. */
export function explainedArguments({ registeredArguments }: Command): [name: string, text: string][] {
  return registeredArguments.flatMap((argument) => {
    const text = argument.description;
    return text === "" || text === "name or id" ? [] : [[argument.name(), text]];
  });
}

function optionLines({ flags, description }: Option): string[] {
  return [".TP", `.B ${roff(flags)}`, roff(description)];
}

/**
 * Escapes the characters that roff would interpret: backslashes, hyphens, and a dot or an apostrophe at the start of
 * a line.
 */
function roff(text: string): string {
  return text
    .replaceAll("\\", "\\e")
    .replaceAll("-", "\\-")
    .replace(/^([.'])/, "\\&$1");
}
