/** Finds the path of the control socket, and checks paths whose length the system limits. */

import { existsSync } from "node:fs";
import { join, resolve } from "node:path";
import { controlError } from "../errors/control-errors.ts";
import { pathMeant, readHandedText } from "../system/handed-text.ts";
import { homeFolder } from "../system/own-user.ts";
import { configFile } from "./data-folder.ts";
import { parseHandedJson } from "./handed-json.ts";
import { serviceDataFolder } from "./service-folder.ts";
import { typedPath } from "./typed-paths.ts";

/**
 * Longest path of a unix socket in bytes. On Linux, `sun_path` holds 108 bytes including the terminator, and a longer
 * path would be cut without an error.
 */
const SOCKET_PATH_SIZE_MAX = 107;

export function checkSocketPath(socketPath: string): void {
  const sizeBytes = Buffer.byteLength(socketPath);
  if (sizeBytes <= SOCKET_PATH_SIZE_MAX) return;
  throw controlError({
    code: "CONTROL_BAD_SOCKET_PATH",
    socketPath,
    reason: `it is ${sizeBytes} bytes long, and a unix socket's path may have ${SOCKET_PATH_SIZE_MAX}`,
  });
}

/**
 * Longest path of a data folder in bytes. VMs have unix sockets in this folder, and the system limits the length of
 * their paths.
 */
const DATA_FOLDER_BYTES_MAX = 51;

/**
 * Checks whether the data folder's path is too long for VMs to start. If it is, returns texts that explain this to the
 * user; otherwise undefined.
 */
export function tooLongForDomains(
  dataDir: string,
): { found: string; costs: string; remedy: string } | undefined {
  const sizeBytes = Buffer.byteLength(dataDir);
  if (sizeBytes <= DATA_FOLDER_BYTES_MAX) return undefined;
  return {
    found: `the data folder's path is ${sizeBytes} bytes long: ${dataDir}`,
    costs: `no VM starts here: the folder holds unix sockets, so its path may have at most ${DATA_FOLDER_BYTES_MAX} bytes`,
    remedy:
      "name a shorter folder with --data-dir; a folder in use may be moved there while its daemon is down",
  };
}

/** The data folder of root's daemon. */
export const SYSTEM_DATA_DIR = "/var/lib/sojourn";

/**
 * Returns the data folder to use if the user names none. For root it is the service's or a system folder, for other
 * users a folder in their home directory. `SOJOURN_DATA` overrides both. `root` is `/` except in tests.
 */
export function defaultDataDir(env: NodeJS.ProcessEnv = process.env, root = "/"): string {
  if (env.SOJOURN_DATA) return dataFolder(env.SOJOURN_DATA);
  return process.getuid?.() === 0
    ? (serviceDataFolder(root) ?? SYSTEM_DATA_DIR)
    : join(homeFolder(), ".sojourn");
}

/**
 * Returns the whole path of the data folder that a user names. Shells leave the `~` in `--data-dir=~/data` as it is.
 * Earlier versions then created a folder called `~`; if there is one, it stays in use.
 */
export function dataFolder(text: string): string {
  return existsSync(text) ? resolve(text) : typedPath(text);
}

/**
 * Finds the daemon's socket: `address` from the command line, else SOJOURN_ADDR, else the path in the data
 * folder's configuration.
 */
export function findSocketPath({
  address,
  env = process.env,
}: {
  address?: string;
  env?: NodeJS.ProcessEnv;
} = {}): string {
  const dataDir = defaultDataDir(env);
  const named = address || env.SOJOURN_ADDR;
  return (
    (named && pathMeant(named)) || configuredPath(dataDir, "api", "socketPath") || join(dataDir, "api.sock")
  );
}

/**
 * Reads one path from the configuration without validating the rest. Commands must start fast, and must reach a running
 * daemon even if its configuration file is now invalid.
 */
export function configuredPath(dataDir: string, section: string, key: string): string | undefined {
  try {
    const config: unknown = parseHandedJson(readHandedText(configFile(dataDir)));
    const path = (config as Record<string, Record<string, unknown> | undefined> | null)?.[section]?.[key];
    return typeof path === "string" && path !== "" ? pathMeant(path) : undefined;
  } catch {
    return undefined;
  }
}
