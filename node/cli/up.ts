/** `sojourn up`: runs the daemon in the foreground, until a signal or `sojourn down` ends it. */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { type Command, Option } from "commander";
import { keyFile } from "../config/data-folder.ts";
import { checkNamed, checkPrivate } from "../config/private-folder.ts";
import type { SettingWarning } from "../config/setting-warnings.ts";
import { dataFolder, defaultDataDir } from "../config/socket-path.ts";
import { NodeError } from "../errors/errors.ts";
import { addCommand } from "./command.ts";
import { printFailure } from "./output.ts";

type UpOptions = {
  dataDir?: string;
  trustFolder?: boolean;
  existingHost?: boolean;
  holdPort?: boolean;
} & Record<string, unknown>;

/**
 * The module that contains the daemon. It is loaded only by `up`. `runDaemon` resolves when the daemon has stopped.
 */
type DaemonModule = {
  runDaemon(
    config: unknown,
    host: { usableKinds(): Promise<readonly string[]>; warnings: readonly SettingWarning[] },
  ): Promise<void>;
};

export function addUp(program: Command, configFlags: readonly Option[]): void {
  const command = addCommand(program, "up", {
    summary: "run this host's daemon in the foreground",
    example: "sojourn up",
  });
  for (const flag of configFlags) command.addOption(flag);
  command.option("--trust-folder", "start although another user can change the data folder or one above it");
  command.option(
    "--existing-host",
    "refuse a folder without a host's key, such as a mount point with nothing mounted",
  );
  // For the unit `sojourn-port`: starts no daemon, only a process that holds the HTTP port.
  command.addOption(new Option("--hold-port").hideHelp());
  command.action(up);
}

/**
 * Loads the options that override the configuration's settings. Only `up` needs them, and loading them takes longer
 * than most commands run.
 */
export async function loadConfigFlags(): Promise<readonly Option[]> {
  const [{ NodeConfigSchema }, { flagsOf }] = await Promise.all([
    import("../config/config.ts"),
    import("../config/config-flags.ts"),
  ]);
  return flagsOf(NodeConfigSchema);
}

async function up({
  trustFolder = false,
  existingHost = false,
  holdPort = false,
  ...options
}: UpOptions): Promise<void> {
  const { loadConfig } = await import("../config/config-file.ts");
  const dataDir = dataFolder(options.dataDir ?? defaultDataDir());
  if (existingHost && !existsSync(keyFile(dataDir))) {
    const missing = new NodeError("HOST_KEY_MISSING", { file: keyFile(dataDir) });
    // `sojourn setup` and the Debian package write hooks/README into a new data folder. If it exists but the key does not,
    // the host has not been set up yet. The service then has nothing to do, which is no failure.
    if (!existsSync(join(dataDir, "hooks", "README"))) throw missing;
    return printFailure(missing.toBody(), { json: false });
  }
  if (!trustFolder) await checkPrivate(dataDir);
  const { config, warnings } = await loadConfig(dataDir, options);
  if (holdPort) return holdHttpPort(config.http.listen);
  if (!trustFolder) await checkNamed(config);
  const daemon: string = "../daemon.ts";
  const { runDaemon } = (await import(daemon)) as DaemonModule;
  const { usableKinds } = await import("./doctor/hypervisors.ts");
  await runDaemon(config, { usableKinds: () => usableKinds(config), warnings });
}

async function holdHttpPort(listen: string): Promise<void> {
  const { parseListen } = await import("../config/listen.ts");
  const { holdPort } = await import("../system/held-port.ts");
  const address = parseListen(listen);
  if (address === undefined || address.port === 0) return;
  await holdPort(address).catch((cause: Error) => {
    throw new NodeError("LISTEN_FAILED", { reason: cause.message }, { cause });
  });
}
