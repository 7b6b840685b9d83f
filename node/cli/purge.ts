/**
 * `sojourn purge`: lists left-over files, that is, files of VMs that are still on this host although it does not use
 * them any more. Deletes those of one VM.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { LeftOver } from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { printable } from "./output.ts";

export function addPurge(program: Command): void {
  addApiCommand(program, "purge", {
    summary: "list the files that this host keeps of VMs and does not use, or delete those of one VM",
    example: "sojourn purge web",
  })
    .argument("[vm]", "name or id; lists the files of all VMs unless given")
    .option("--on <host>", "the files on that host instead of this one")
    .action((domain: string | undefined, { on: onHost, ...options }: ApiOptions & { on?: string }) =>
      withClient(options, async (client) => {
        if (domain === undefined) {
          return printResult(options, await client.call("left-over", {}, { onHost }), (files) =>
            formatLeftOvers(files, onHost),
          );
        }
        printResult(
          options,
          await client.call("remove-left-over", { domain }, { onHost }),
          ({ removed, left }) => {
            const lines = [
              ...removed.map(({ path, bytes }) => `deleted ${printable(path)} (${formatSize(bytes)})`),
              ...left.map((path) => `left as it is: ${printable(path)}`),
            ];
            return `${lines.join("\n") || `nothing of ${printable(domain)} is left over here`}\n`;
          },
        );
      }),
    );
}

/** Formats the list of left-over files: one line for each file, and the command that deletes them. */
export function formatLeftOvers(files: readonly LeftOver[], host?: string): string {
  if (files.length === 0) return `nothing is left over on ${printable(host ?? "this host")}\n`;
  const lines = files.map((file) => `${printable(file.name)}: ${formatLeftOver(file, host)}`);
  return `${lines.join("\n")}\n`;
}

export function formatLeftOver(
  { domain, name, path, bytes, generation, reason, stays }: LeftOver,
  host?: string,
): string {
  const what = generation === 0 ? "not a complete replica" : `generation ${generation}`;
  const effect = stays ? "forgets it, and leaves the file" : "deletes it";
  const vm = name === domain ? domain.slice(0, 8) : name;
  const command = host === undefined ? toType`sojourn purge ${vm}` : toType`sojourn purge ${vm} --on ${host}`;
  const remedy = `${command} ${effect}`;
  return printable(`${path}, ${formatSize(bytes)}, ${what}: ${reason}; ${remedy}`);
}
