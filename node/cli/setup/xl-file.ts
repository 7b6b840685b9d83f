/** Renames xl's configuration of a VM that Sojourn takes over, so that `xl create` cannot boot a second guest from it. */

import { existsSync, realpathSync, renameSync, statSync } from "node:fs";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { NodeError } from "../../errors/errors.ts";

const SUFFIX = ".before-sojourn";

/** Returns the new path of a file that `withoutXlFile` has renamed; undefined if it has not. */
export function asideOf(file: string): string | undefined {
  const aside = `${file}${SUFFIX}`;
  return !existsSync(file) && existsSync(aside) ? aside : undefined;
}

/**
 * Runs `register` while the file has another name, and gives the name back if that fails. The daemon goes on if this
 * process is killed, so the file is renamed first. `register` gets the new path; undefined if the file is a pipe.
 */
export async function withoutXlFile<T>(file: string, register: (aside?: string) => Promise<T>): Promise<T> {
  if (!statSync(file).isFile()) return register();
  // Rename the file behind a link, which disarms all links to it.
  const path = realpathSync(file);
  let aside = `${path}${SUFFIX}`;
  for (let number = 2; existsSync(aside); number++) aside = `${path}${SUFFIX}.${number}`;
  try {
    renameSync(path, aside);
  } catch (cause) {
    const reason = `${path} cannot be renamed, so xl could boot a second guest on the VM's disks: ${messageOf(cause)}; move it to a folder that you can write, and name it there`;
    throw new NodeError("USAGE", { reason }, { cause });
  }
  return register(aside).catch((error: unknown) => {
    // Ignore a second error: the first one says why the VM stays with xl.
    quietly(() => renameSync(aside, path));
    throw error;
  });
}
