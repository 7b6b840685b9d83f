/**
 * The command line: runs one command, and turns every exception into a message and an exit code. The exit code tells
 * the user where the VM is now:
 *
 *    0 done · 1 failed, safe at the source · 2 usage · 3 failed, safe at the destination · 4 undecided
 */

import { Command, CommanderError } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { ApiErrorBody } from "../contract/api.ts";
import { VERSION } from "../version.ts";
import { addCommands } from "./commands.ts";
import { arrange } from "./early-options.ts";
import { aboutOne, otherWord, withoutWrongSuggestion } from "./other-words.ts";
import { describeFailure, printFailure } from "./output.ts";
import { DESCRIPTION, overview } from "./overview.ts";

/** Runs the command line `args`, which does not include the program's name. Sets `process.exitCode`; never throws. */
export async function runCli(given: readonly string[]): Promise<void> {
  const args = await usable(arrange(given));
  process.stdout.on("error", outputFailed);
  // Ignore errors of stderr itself, because they could not be printed. (The daemon's log counts the lines that it has
  // lost.)
  process.stderr.on("error", () => {});
  const program = await buildProgram(args);
  try {
    if (args.length === 0) program.outputHelp({ error: true });
    if (args.length === 0) process.exitCode = 2;
    else await program.parseAsync(args, { from: "user" });
  } catch (cause) {
    const failure = failureOf(cause, program);
    if (failure === undefined) return;
    printFailure(failure, { json: args.includes("--json") });
    process.exitCode = failure.exitCode;
  }
}

/**
 * Drops wrong options of `drain` and `undrain` if the systemd unit runs them. The unit takes these options from a file, and
 * a mistake in that file must not stop the commands.
 */
async function usable(args: readonly string[]): Promise<readonly string[]> {
  if (args[0] !== "drain" && args[0] !== "undrain") return args;
  return (await import("./unit-words.ts")).usableWords(args);
}

/**
 * Reports that the output cannot be written, but does not end the command. A drain, for example, must not stop half
 * way because of that.
 */
function outputFailed(cause: NodeJS.ErrnoException): void {
  // A broken pipe (EPIPE) is normal, as in `sojourn list | head`, so do not report it.
  if (cause.code === "EPIPE" || process.exitCode !== undefined) return;
  process.stderr.write(`sojourn: the output cannot be written (${cause.message}); the command goes on\n`);
  process.exitCode = 1;
}

/** Defines the command whose name `args` begins with. If there is none, defines all commands. */
export async function buildProgram(args: readonly string[] = []): Promise<Command> {
  const program = new Command("sojourn")
    .description(DESCRIPTION)
    .version(VERSION, "--version", "print the version")
    .helpCommand("help [command]", "show the help of a command")
    .exitOverride()
    // Keep commander from printing errors. `runCli` prints each error once, and all in the same form.
    .configureOutput({ outputError: () => {} });
  await addCommands(program, args, runCli);
  // Set this last: commands inherit the settings that the program has when they are added.
  program.configureHelp({ formatHelp: () => overview({ all: args.includes("--all") }) });
  return program;
}

/**
 * Describes the exception for the user. Returns undefined if commander only printed the help or the version.
 */
function failureOf(cause: unknown, program: Command): ApiErrorBody | undefined {
  const command = program.commands.find((each) =>
    [each.name(), ...each.aliases()].some((name) => program.args[0] === name),
  );
  const hint = `see ${command === undefined ? "`sojourn --help`" : toType`sojourn ${command.name()} --help`}`;
  if (!(cause instanceof CommanderError)) return describeFailure(cause, hint);
  if (cause.exitCode === 0) return undefined;
  if (cause.code === "commander.help") {
    // The user typed `help` with an unknown command. Commander has already printed the program's help.
    return { code: "USAGE", message: "there is no such command", remedy: hint, exitCode: 2 };
  }
  const isUnknown = cause.code === "commander.unknownCommand";
  const [typed = ""] = program.args;
  const told = isUnknown ? withoutWrongSuggestion(cause.message, typed) : cause.message;
  const message = told.replace(/^error: /, "").replace(/\n\((.*)\)$/, "; $1");
  const isTooMuch = cause.code === "commander.excessArguments";
  const remedy = (isUnknown ? otherWord(typed) : isTooMuch ? aboutOne(typed) : undefined) ?? hint;
  return { code: "USAGE", message, remedy, exitCode: 2 };
}
