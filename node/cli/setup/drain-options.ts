/**
 * Parses the options for `drain` and `undrain` in `/etc/default/sojourn`, exactly as those commands do. Suggests a
 * correction for invalid options.
 */

import { Command } from "commander";
import { addDrain, type DrainOptions } from "../drain.ts";
import { addUndrain } from "../undrain.ts";

/**
 * Parses the arguments of `drain` or `undrain` without running the command. `host` is the host to drain. Throws
 * CommanderError if the arguments are invalid.
 */
export async function readWords(
  words: readonly string[],
): Promise<{ host: string | undefined; options: DrainOptions }> {
  const silent = { writeOut: () => {}, writeErr: () => {} };
  const program = new Command("sojourn").exitOverride().configureOutput(silent);
  addDrain(program);
  addUndrain(program);
  for (const command of program.commands) command.action(() => {});
  await program.parseAsync(words, { from: "user" });
  const command = program.commands.find((each) => each.name() === words[0])!;
  return { host: command.args[0], options: command.opts<DrainOptions>() };
}

/** Corrects typical mistakes: strips comments, quotes and invisible characters, fixes dashes, adds a missing `--to`. */
export function optionsMeant(value: string): string {
  const plain = value
    .replace(/[#\n].*$/s, "")
    .replace(/\s+/g, " ")
    .replace(/["'“”„‟«»‘’]/g, "")
    .replace(/(^| )[-–—]+(?=\w)/g, "$1--")
    .trim();
  const [first = "", ...others] = plain.split(" ");
  const words = first === "to" || others.length > 0 || first.startsWith("--") ? plain : `--to ${plain}`;
  return words.replace(/^to /, "--to ");
}
