/**
 * `sojourn init`: writes a host's configuration and key, and creates a cluster that other hosts can join. Existing
 * files stay as they are.
 */

import { open } from "node:fs/promises";
import { isDeepStrictEqual } from "node:util";
import type { Command } from "commander";
import { configFile, keyFile } from "../config/data-folder.ts";
import { dataFolder, defaultDataDir, tooLongForDomains } from "../config/socket-path.ts";
import { FIRST_START } from "../errors/daemon-start.ts";
import { addCommand } from "./command.ts";
import { formatFields, printJson, printWarning, UsageError } from "./output.ts";

/** The options that `init` and `join` share. */
export type HostOptions = {
  dataDir: string;
  name?: string;
  listen?: string;
  dataListen?: string;
  announce?: string;
  dataAnnounce?: string;
  openPorts?: boolean;
};

type InitOptions = HostOptions & { reference?: boolean; json?: boolean };

export function addInit(program: Command): void {
  const command = addCommand(program, "init", {
    summary: "set up this host and a new cluster for it; existing files stay as they are",
    example: "sojourn init --name alpha",
  });
  addHostOptions(command)
    .option("--reference", "print an explanation of every configuration option, and write nothing")
    .option("--json", "print JSON")
    .action(init);
}

export function addHostOptions(command: Command): Command {
  return command
    .option("--data-dir <folder>", "the folder for the key, the metadata and the disks", defaultDataDir())
    .option("--name <name>", "this host's name (default: the machine's name)")
    .option("--listen <ip:port>", "address and port for control messages (default: 0.0.0.0:4701)")
    .option("--data-listen <ip:port>", "address and port for migration data (default: 0.0.0.0:4702)")
    .option(
      "--announce <multiaddrs>",
      "addresses that other hosts use instead of --listen, separated by commas, such as those of forwarded ports",
    )
    .option("--data-announce <multiaddrs>", "the same, instead of --data-listen")
    .option("--open-ports", "let the daemon ask this site's router by UPnP to forward both ports");
}

/**
 * Writes the configuration and the key if they do not exist yet. If a setting is wrong, throws CONFIG_INVALID before
 * it writes anything.
 */
export async function prepareHost(options: HostOptions) {
  const { parseConfig } = await import("../config/config.ts");
  const { loadConfig, readConfigFile } = await import("../config/config-file.ts");
  const { configText } = await import("../config/config-text.ts");
  const { newPath } = await import("../config/typed-paths.ts");
  const { loadIdentity, loadOrCreateIdentity } = await import("../transport/identity.ts");
  const { examineClosedPorts } = await import("./doctor/closed-ports.ts");
  const { MISSING_MOUNT_REMEDY, missingMountOf } = await import("./setup/data-mount.ts");
  const dataDir = dataFolder(options.dataDir);
  // A key below the empty mount point would hide that the host's real folder is missing.
  const mount = missingMountOf(dataDir, "/");
  if (mount !== undefined) throw new UsageError(`${mount} is not mounted: ${MISSING_MOUNT_REMEDY}`);
  await newPath(dataDir);
  const file = configFile(dataDir);
  const key = keyFile(dataDir);

  const existing = await readConfigFile(file);
  const wanted = merge(existing, options);
  const config = parseConfig({ ...wanted, dataDir }, existing === undefined ? "the command line" : file);
  if (existing !== undefined && !isDeepStrictEqual(wanted, existing)) {
    throw new UsageError(`${file} exists and differs from the command line: edit it instead`);
  }
  const tooLong = tooLongForDomains(dataDir);
  if (tooLong !== undefined) printWarning(tooLong);
  if (existing !== undefined)
    for (const warning of (await loadConfig(dataDir)).warnings) printWarning(warning);
  for (const closed of await examineClosedPorts(config)) printWarning(closed);
  const keyCreated = (await loadIdentity(key)) === undefined;
  const identity = await loadOrCreateIdentity(key);
  if (existing === undefined) await writeNew(file, configText(wanted, await reference()));
  return { config, file, key, identity, configCreated: existing === undefined, keyCreated };
}

async function init(options: InitOptions): Promise<void> {
  if (options.reference) return printReference(options);
  const { config, file, key, identity, configCreated, keyCreated } = await prepareHost(options);
  const { createLocalCluster } = await import("../control/cluster/local.ts");
  const { cluster } = await createLocalCluster({ ...config, identity });
  const { hostId } = identity;
  if (options.json) {
    const created = { configCreated, keyCreated };
    printJson({ config: file, key, ...created, host: hostId, cluster });
    return;
  }
  process.stdout.write(
    formatFields([
      ["configuration", `${file} (${configCreated ? "new" : "was there, unchanged"})`],
      ["key", `${key} (${keyCreated ? "new" : "was there, unchanged"})`],
      ["host", hostId],
      ["cluster", cluster],
      ["next", FIRST_START],
      ["other hosts", "`sojourn invite` here, and `sojourn join` on the other one"],
    ]),
  );
}

async function printReference({ json = false }: InitOptions): Promise<void> {
  if (!json) {
    process.stdout.write(await reference());
    return;
  }
  const [{ NodeConfigSchema }, { optionsOf }] = await Promise.all([
    import("../config/config.ts"),
    import("../config/config-flags.ts"),
  ]);
  const rows = optionsOf(NodeConfigSchema).map(({ path, defaultValue, ...rest }) => {
    return { option: path.join("."), default: defaultValue, ...rest };
  });
  printJson(rows);
}

async function reference(): Promise<string> {
  const [{ NodeConfigSchema }, { configReference }] = await Promise.all([
    import("../config/config.ts"),
    import("../config/config-flags.ts"),
  ]);
  return configReference(NodeConfigSchema);
}

/**
 * Overrides the settings in the file by those on the command line. `dataDir` is left out of the result, because it is
 * always the folder in which the file lies.
 */
export function merge(existing: unknown, options: HostOptions): Record<string, unknown> {
  const { name, listen, dataListen, announce, dataAnnounce, openPorts } = options;
  const base = typeof existing === "object" && existing !== null ? (existing as Record<string, unknown>) : {};
  const control = { ...(listen && { listen }), ...(announce && { announce }) };
  const data = { ...(dataListen && { listen: dataListen }), ...(dataAnnounce && { announce: dataAnnounce }) };
  return {
    ...base,
    ...(name === undefined ? {} : { name }),
    ...(isEmpty(control) ? {} : { control: { ...(base.control as object), ...control } }),
    ...(isEmpty(data) ? {} : { data: { ...(base.data as object), ...data } }),
    ...(openPorts && { router: { ...(base.router as object), openPorts } }),
  };
}

function isEmpty(settings: object): boolean {
  return Object.keys(settings).length === 0;
}

/** Writes a new file that only its owner may read, like all files in the data folder. Fails if the file exists. */
async function writeNew(file: string, text: string): Promise<void> {
  const handle = await open(file, "wx", 0o600);
  try {
    await handle.writeFile(text);
    await handle.sync();
  } finally {
    await handle.close();
  }
}
