/**
 * `sojourn drain` and `undrain` as the systemd unit runs them, with options from /etc/default/sojourn. If these options
 * have a mistake, the commands still shut down or start the host's VMs, and the log says how to correct the file.
 */

import { CommanderError } from "commander";
import type { ControlClient } from "../contract/client.ts";
import { nearestName } from "../system/nearest-name.ts";
import { type ApiOptions, withClient } from "./command.ts";
import { type DrainOptions, planned } from "./drain.ts";
import { isUnitStopping } from "./drained-host.ts";
import { printWarning, UsageError } from "./output.ts";
import { optionsMeant, readWords } from "./setup/drain-options.ts";
import { SETTINGS_FILE } from "./setup/systemd.ts";

/** Connection options, kept when invalid options are dropped. `true` means that the option takes a value. */
const KEPT: Readonly<Record<string, boolean>> = { "--address": true, "--wait": true, "--json": false };

/** Returns the arguments to run the command with. Drops wrong ones if the systemd unit runs the command. */
export async function usableWords(given: readonly string[]): Promise<readonly string[]> {
  const [command = ""] = given;
  const isFromUnit = command === "drain" ? isUnitStopping() : command === "undrain" && isUnitStarting();
  if (!isFromUnit) return given;
  const problem = await problemOf(given);
  if (problem === undefined) return given;
  await warn(given, problem);
  const kept = [command, ...keptOf(given)];
  return (await problemOf(kept)) === undefined ? kept : [command];
}

/** Whether systemd started this very process. Children of a unit's shell inherit the variable, but have another pid. */
function isUnitStarting(): boolean {
  return process.env.SYSTEMD_EXEC_PID === String(process.pid);
}

function keptOf(given: readonly string[]): string[] {
  return given.flatMap((word, index) => {
    if (!Object.hasOwn(KEPT, word)) return [];
    return KEPT[word] ? given.slice(index, index + 2) : [word];
  });
}

/** Parses the arguments as the command would, and looks up the hosts that they name. Returns the error, if there is one. */
async function problemOf(words: readonly string[]): Promise<Error | undefined> {
  try {
    const { host, options } = await readWords(words);
    if (words[0] === "drain") await withClient(options, (client) => refuseOthers(client, host, options));
    // `undrain` needs no host name, and the daemon may not be up yet to check one. So refuse any name.
    else if (host !== undefined)
      throw new UsageError(`the setting names the host ${host}, but the command always applies to this host`);
    return undefined;
  } catch (cause) {
    const error = cause as Error & { code?: string };
    // If no daemon answers, the command itself reports that. Blame the options only if they contain `--address`.
    return error.code?.startsWith("CONTROL_") && !words.includes("--address") ? undefined : error;
  }
}

async function refuseOthers(
  client: ControlClient,
  host: string | undefined,
  options: DrainOptions,
): Promise<void> {
  const { from } = await planned(client, host, options);
  if (!from.self) throw new UsageError(`it names ${from.hostName} as the host to be emptied, not this one`);
}

async function warn(given: readonly string[], problem: Error): Promise<void> {
  const [command, ...words] = given;
  const isDrain = command === "drain";
  const variable = isDrain ? "DRAIN_OPTIONS" : "UNDRAIN_OPTIONS";
  const value = process.env[variable] ?? words.join(" ");
  const reason =
    problem instanceof CommanderError ? `these are not options of \`${command}\`` : problem.message;
  const right = isDrain
    ? await rightOptions(value, words)
    : `--crashed${value.includes("back") ? " --back" : ""}`;
  printWarning({
    found: `${variable}, which ${SETTINGS_FILE} sets to ${JSON.stringify(value)}, cannot be used: ${reason}`,
    costs: isDrain
      ? "this host's VMs are shut down, and not moved"
      : "only the VMs that `drain` has shut down are started",
    remedy: `write this line there, and nothing after it: ${variable}="${right}"`,
  });
}

/**
 * Guesses the options that the administrator meant: `--nearest`, or `--to` with the most similar name of an existing host.
 */
async function rightOptions(value: string, words: readonly string[]): Promise<string> {
  const meant = optionsMeant(value);
  if (meant.includes("nearest")) return "--nearest";
  const address = words[words.indexOf("--address") + 1];
  const options: ApiOptions = words.includes("--address") && address !== undefined ? { address } : {};
  const hosts = await withClient(options, (client) => client.call("hosts", {})).catch(() => []);
  const names = hosts.filter(({ self }) => !self).map(({ hostName }) => hostName);
  const typed = meant.split(/[ =]/).filter((word) => !word.startsWith("-"));
  const named =
    typed.find((word) => names.includes(word)) ?? typed.map((word) => nearestName(word, names)).find(Boolean);
  return `--to ${named ?? "HOST"}`;
}
