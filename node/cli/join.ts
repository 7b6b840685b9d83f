/**
 * `sojourn join`: makes this host a member of another host's cluster. If this host's daemon runs, the daemon joins
 * the cluster. Otherwise this command writes the membership into the data folder, and the user then starts the daemon
 * with `sojourn up`.
 */

import { existsSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import type { Command } from "commander";
import { configFile } from "../config/data-folder.ts";
import { findSocketPath } from "../config/socket-path.ts";
import { ControlClient } from "../contract/client.ts";
import { ApiError } from "../errors/control-errors.ts";
import { FIRST_START } from "../errors/daemon-start.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { readHandedText } from "../system/handed-text.ts";
import { ownName } from "../system/own-user.ts";
import { addCommand } from "./command.ts";
import { formatCount } from "./format.ts";
import { addHostOptions, type HostOptions, merge, prepareHost } from "./init.ts";
import { formatFields, printJson, printWarning, UsageError } from "./output.ts";
import { askHidden, readStandardInput } from "./secret-input.ts";

type JoinOptions = HostOptions & { address?: string; json?: boolean; allow?: string; admin?: true };

type Done = {
  cluster: string;
  host: string;
  hostName: string;
  members: number;
  /** Whether a daemon runs; if not, the user must start it next. */
  running: boolean;
};
/**
 * The result of joining a cluster. `namesakes`: the ids of other members with the same name. `config`: the file in
 * which this host's name is.
 */
type Joining = { done: Done; namesakes: readonly string[]; config: string };

export function addJoin(program: Command): void {
  const command = addCommand(program, "join", {
    summary: "join a cluster with a token from `sojourn invite`",
    example: "sojourn join --name beta\n  ssh alpha sojourn invite | sojourn join -",
  }).argument(
    "[token...]",
    "the token that `sojourn invite` printed on a member, a file with it, or - for standard input; without it, a terminal asks for it",
  );
  addHostOptions(command)
    .option("--address <socket>", "the daemon's control socket, when one runs")
    .option("--allow <host>", "let this host command the new one from its first day, as `sojourn allow` does")
    .option(
      "--admin",
      "with a token of `invite --admin`: this host and the inviting one may run every command on each other",
    )
    .option("--json", "print JSON")
    .action(join);
}

async function join(words: readonly string[], options: JoinOptions, command: Command): Promise<void> {
  // People also paste the whole line `sojourn join TOKEN`, or a token with line breaks.
  const token = await readGiven(words.length === 0 ? undefined : words.join(" "));
  const sockets = socketsOf(options, command.getOptionValueSource("dataDir") === "cli");
  const { done, namesakes, config } =
    (await joinRunning(token, sockets, options)) ?? (await joinFolder(token, options));
  if (options.json) printJson(done);
  else {
    process.stdout.write(
      formatFields([
        ["host", `${done.hostName} (${done.host})`],
        ["cluster", `${done.cluster}, now of ${formatCount(done.members, "host")}`],
        ["admin", options.admin && "this host and the inviting one may run every command on each other"],
        ["next", done.running ? "`sojourn hosts` shows the others" : FIRST_START],
      ]),
    );
  }
  if (namesakes.length > 0) {
    printWarning({
      found: `another host has the same name, ${done.hostName}: ${namesakes.join(", ")}`,
      costs: "commands that name one of them will ask for its id",
      remedy: `write another "name" into ${config}, and start the daemon${done.running ? " again" : ""}`,
    });
  }
  if (options.allow !== undefined) await allow(options.allow, done, { sockets, dataDir: options.dataDir });
}

/**
 * Allows the other host to command this one. That is possible only after joining, when the members' names are known. If
 * it fails, this host is a member nevertheless, and the error says so.
 */
async function allow(
  host: string,
  { running }: Done,
  { sockets, dataDir }: { sockets: Sockets; dataDir: string },
): Promise<void> {
  try {
    if (running)
      return await withDaemon(sockets, async (client) => void (await client.call("allow", { host })));
    const { allowLocally } = await import("../control/cluster/local.ts");
    await allowLocally(dataDir, { host, by: ownName() });
  } catch (cause) {
    const remedy = "this host has joined the cluster; `sojourn allow HOST` here sets the permission";
    throw new ApiError({ ...nodeErrorOf(cause).toBody(), remedy }, { cause });
  }
}

async function readGiven(given: string | undefined): Promise<string> {
  if (given === undefined || given === "-") {
    if (process.stdin.isTTY) {
      const { isToken } = await import("../control/cluster/local.ts");
      return askHidden("the token that `sojourn invite` printed (it is not shown here): ", isToken);
    }
    if (given === "-") return readStandardInput("a token from `sojourn invite`");
    throw new UsageError("missing required argument 'token': give -, and the token on standard input");
  }
  // Treat the argument as a file name if the file exists and the name has a dot or a slash. A token has neither.
  if (!/[./]/.test(given) || !existsSync(given)) return given;
  try {
    return readHandedText(given);
  } catch (cause) {
    throw new UsageError(`${given} cannot be read as a token: ${(cause as Error).message}`, { cause });
  }
}

type Sockets = { paths: readonly string[]; isRequired: boolean };

/**
 * Returns the sockets at which to look for this host's daemon, in order. If `address` is given, it is the only one.
 * Otherwise SOJOURN_ADDR comes first, unless the command line names a data folder. The data folder's own socket is
 * always the last: if a daemon runs there, only that daemon may write to the folder.
 */
function socketsOf({ address, dataDir }: JoinOptions, isFolderGiven: boolean): Sockets {
  if (address !== undefined) return { paths: [findSocketPath({ address })], isRequired: true };
  const own = findSocketPath({ env: { SOJOURN_DATA: dataDir } });
  const { SOJOURN_ADDR: named } = process.env;
  return { paths: named && !isFolderGiven ? [named, own] : [own], isRequired: false };
}

/** Asks the running daemon to join the cluster. Returns undefined if no daemon runs for this data folder. */
function joinRunning(token: string, sockets: Sockets, options: JoinOptions): Promise<Joining | undefined> {
  return withDaemon(sockets, async (client) => {
    await refuseLateOptions(client, options);
    const done = {
      ...(await client.call("join", { token, ...(options.admin && { admin: true }) })),
      running: true,
    };
    // Ignore errors: the host has joined already, and hosts with the same name only cause a warning.
    const named = await namesakesOf(client, done.hostName).catch(() => ({ namesakes: [], config: "" }));
    return { done, ...named };
  });
}

/** The options that a daemon reads only at its start, each with its setting in config.json. */
const START_OPTIONS = [
  { option: "name", flag: "--name", path: ["name"] },
  { option: "listen", flag: "--listen", path: ["control", "listen"] },
  { option: "announce", flag: "--announce", path: ["control", "announce"] },
  { option: "dataListen", flag: "--data-listen", path: ["data", "listen"] },
  { option: "dataAnnounce", flag: "--data-announce", path: ["data", "announce"] },
  { option: "openPorts", flag: "--open-ports", path: ["router", "openPorts"] },
] as const;

/** Throws UsageError if an option differs from the settings of the running daemon, on which it would have no effect. */
async function refuseLateOptions(client: ControlClient, options: HostOptions): Promise<void> {
  const given = START_OPTIONS.filter(({ option }) => options[option]);
  if (given.length === 0) return;
  const { dataDir, hostName } = await client.call("info", {});
  const { parseConfig } = await import("../config/config.ts");
  const { readConfigFile } = await import("../config/config-file.ts");
  const file = configFile(dataDir);
  const settings = { ...((await readConfigFile(file)) as object), name: hostName };
  const present = parseConfig({ ...settings, dataDir }, file);
  const wanted = parseConfig({ ...merge(settings, options), dataDir }, "the command line");
  const valueAt = (config: unknown, path: readonly string[]): unknown =>
    path.reduce((value, key) => (value as Record<string, unknown>)[key], config);
  const late = given.filter(({ path }) => !isDeepStrictEqual(valueAt(present, path), valueAt(wanted, path)));
  if (late.length === 0) return;
  const flags = `${late.map(({ flag }) => flag).join(", ")} ${late.length === 1 ? "comes" : "come"}`;
  const values = Object.fromEntries(late.map(({ option }) => [option, options[option]]));
  const text = JSON.stringify(merge({}, { dataDir, ...values }), null, 1).replace(/\s*\n\s*/g, " ");
  throw new UsageError(
    `this host's daemon runs already, so ${flags} too late, and nothing was changed: write ${text.slice(2, -2)} into ${file}, restart the daemon, and run this again`,
  );
}

async function namesakesOf(client: ControlClient, name: string): Promise<Omit<Joining, "done">> {
  const hosts = await client.call("hosts", {});
  const namesakes = hosts.flatMap(({ self, host, hostName }) => (!self && hostName === name ? [host] : []));
  return { namesakes, config: configFile((await client.call("info", {})).dataDir) };
}

/**
 * Connects to the first socket on which a daemon answers, and calls `work` with this connection. Returns undefined if
 * no daemon answers.
 */
async function withDaemon<T>(
  { paths, isRequired }: Sockets,
  work: (client: ControlClient) => Promise<T>,
): Promise<T | undefined> {
  for (const socketPath of paths) {
    const client = await ControlClient.connect({ socketPath }).catch((error: { code?: string }) => {
      if (error.code === "CONTROL_NO_DAEMON" && !isRequired) return undefined;
      throw error;
    });
    if (client === undefined) continue;
    try {
      return await work(client);
    } finally {
      await client.close();
    }
  }
  return undefined;
}

async function joinFolder(token: string, options: JoinOptions): Promise<Joining> {
  const { joinLocally, readToken } = await import("../control/cluster/local.ts");
  // Check the token before writing anything: people often copy only a part of it.
  readToken(token);
  const { config, file, identity } = await prepareHost(options);
  const { namesakes, ...joined } = await joinLocally(
    { ...config, identity },
    token,
    options.admin && { adminBy: ownName() },
  );
  const done = { ...joined, host: identity.hostId, hostName: config.name, running: false };
  return { done, namesakes, config: file };
}
