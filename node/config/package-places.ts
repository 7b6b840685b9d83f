/** The paths at which the Debian package installs its files. */

import { existsSync } from "node:fs";
import { join } from "node:path";

export const PACKAGED_PROGRAM = "/usr/bin/sojourn";
export const PACKAGED_DATA_FOLDER = "/var/lib/sojourn";
/** The folder with the program's packages and its Node. */
export const PROGRAM_FOLDER = "/usr/lib/sojourn";

/**
 * Whether Sojourn was installed by its Debian package. `root` is the folder that has the host's files, normally `/`.
 */
export function isPackaged(root: string): boolean {
  return existsSync(join(root, "/usr/lib/systemd/system/sojourn.service"));
}
