/** Explains to a user without rights that this host's daemon belongs to another user, and how to reach it anyway. */

import { existsSync, statSync } from "node:fs";
import { dirname, join } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { serviceDataFolder } from "../config/service-folder.ts";
import { defaultDataDir, SYSTEM_DATA_DIR } from "../config/socket-path.ts";
import { ApiError } from "../errors/control-errors.ts";
import { userName } from "../system/accounts.ts";

type Asked = {
  socketPath: string;
  /** True if an option or an environment variable specifies the socket or the data folder. */
  isNamed: boolean;
  /** The words of the command, without the program's name. */
  words: readonly string[];
  /** The data folder of root's daemon. */
  systemDir?: string;
};

/** Returns the error of a failed connection, with the true cause if the daemon belongs to another user. */
export async function withOwner(error: unknown, asked: Asked): Promise<unknown> {
  const { systemDir = SYSTEM_DATA_DIR, words } = asked;
  const socketPath = othersSocket(error, { ...asked, systemDir });
  if (socketPath === undefined) return error;
  const owner = await userName(ownerOf(socketPath));
  // Add `--address` unless the socket is the default one of root: `sudo` does not pass SOJOURN_ADDR on.
  const isKnown = words.includes("--address") || socketPath === join(SYSTEM_DATA_DIR, "api.sock");
  const all = isKnown ? words : [...words, "--address", socketPath];
  const remedy = owner === "root" ? toType`sudo sojourn ${all}` : toType`sudo -u ${owner} sojourn ${all}`;
  const message = `this host's daemon belongs to ${owner}, and no other user may use its socket ${socketPath}`;
  const detail = { socketPath, owner };
  return new ApiError(
    { code: "CONTROL_NOT_PERMITTED", message, remedy, detail, exitCode: 1 },
    { cause: error },
  );
}

/** Returns the socket's path if the connection failed because this user may not access it; otherwise undefined. */
function othersSocket(
  error: unknown,
  { socketPath, isNamed, systemDir }: Required<Asked>,
): string | undefined {
  const { code } = error as { code?: string };
  if (code === "CONTROL_NOT_PERMITTED") return socketPath;
  // A user without a data folder probably means the host's system daemon.
  const isMeant = code === "CONTROL_NO_DAEMON" && !isNamed && !existsSync(defaultDataDir());
  // Root's default is the service's folder, which may be missing because it is not mounted.
  const isOwnDefault = [systemDir, serviceDataFolder("/")].includes(defaultDataDir());
  return isMeant && !isOwnDefault && existsSync(systemDir) ? join(systemDir, "api.sock") : undefined;
}

/** The owner of the file, or of the nearest folder above it that this user can see. */
function ownerOf(path: string): number {
  try {
    return statSync(path).uid;
  } catch {
    return ownerOf(dirname(path));
  }
}
