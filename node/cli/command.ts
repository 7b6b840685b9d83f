/**
 * The code that all commands share: the options --address and --json, the connection to the daemon, and the layout of
 * the help. Each command's own file has its options, its help text and its handler.
 */

import { type Command, Help, type Option } from "commander";
import { findSocketPath } from "../config/socket-path.ts";
import type { Api, FarMethod, NamedHost } from "../contract/api.ts";
import { type CallOptions, ControlClient } from "../contract/client.ts";
import { withOwner } from "./other-user.ts";
import { printable, printJson } from "./output.ts";

/** The options of every command that connects to a daemon. */
export type ApiOptions = { address?: string; json?: boolean };

type CommandText = { summary: string; example: string };

export function addCommand(program: Command, usage: string, text: CommandText): Command {
  return program
    .command(usage)
    .description(text.summary)
    .configureHelp({ visibleOptions: ownOptionsFirst })
    .addHelpText("after", `\nExample:\n  ${text.example}`);
}

/** Returns the options that the manual lists for this command. Omits hidden options and common ones. */
export function ownOptions(command: Command): Option[] {
  return command.options.filter(({ long, hidden }) => !hidden && long !== "--address" && long !== "--json");
}

function ownOptionsFirst(command: Command): Option[] {
  return [...new Set([...ownOptions(command), ...new Help().visibleOptions(command)])];
}

export function addApiCommand(program: Command, usage: string, text: CommandText): Command {
  return addressOption(addCommand(program, usage, text)).option("--json", "print JSON");
}

export function addressOption(command: Command): Command {
  return command.option(
    "--address <socket>",
    "the daemon's control socket (default: SOJOURN_ADDR, or the data directory's)",
  );
}

/** Connects to the daemon, runs `work`, and closes the connection even if `work` fails. */
export async function withClient<T>(
  options: ApiOptions,
  work: (client: ControlClient) => Promise<T>,
): Promise<T> {
  const socketPath = findSocketPath({
    ...(options.address === undefined ? {} : { address: options.address }),
  });
  const client = await ControlClient.connect({ socketPath }).catch(async (error: unknown) => {
    const { SOJOURN_ADDR, SOJOURN_DATA } = process.env;
    const isNamed = Boolean(options.address || SOJOURN_ADDR || SOJOURN_DATA);
    throw await withOwner(error, { socketPath, isNamed, words: process.argv.slice(2) });
  });
  // Load the schemas only after a refusal: they would slow the start of every command. If an update has removed
  // their file by then, the daemon's own words must do.
  client.explainRefusal = async (method, params) =>
    (await import("./refused-input.ts").catch(() => undefined))?.usageErrorOf(method, params);
  if (!options.json) client.onForwarded = hostHeading();
  try {
    return await work(client);
  } finally {
    await client.close();
  }
}

/** Returns a function that says which host does the work, so that paths and "this host" in the output are clear. */
function hostHeading(): (host: NamedHost) => void {
  let last: string | undefined;
  return ({ host, hostName }) => {
    if (host !== last) process.stderr.write(`on ${printable(hostName)}:\n`);
    last = host;
  };
}

/** Prints the daemon's result as JSON, or as text for people. */
export function printResult<T>(options: ApiOptions, result: T, toText: (result: T) => string): void {
  if (options.json) printJson(result);
  else process.stdout.write(toText(result));
}

/** Calls a method for a VM, whichever host has it. */
export function callAnywhere<M extends FarMethod>(
  client: ControlClient,
  method: M,
  params: Api[M]["params"],
  options: CallOptions<M> = {},
): Promise<Api[M]["result"]> {
  return client.call(method, { ...params, anywhere: true }, options);
}
