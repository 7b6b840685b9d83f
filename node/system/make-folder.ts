/** Makes folders that other programs and users must be able to enter, whatever the umask of this process is. */

import { chmodSync, existsSync, mkdirSync } from "node:fs";
import { dirname } from "node:path";

/** The mode of the system's own folders. */
const OPEN = 0o755;

/** Creates the folder with exactly this mode, and missing parents with 0755. Existing folders keep their modes. */
export function makeFolder(path: string, mode = OPEN): void {
  if (existsSync(path)) return;
  makeFolder(dirname(path));
  // With `recursive`, it is no error if another process has just made the folder.
  if (mkdirSync(path, { recursive: true, mode }) !== undefined) chmodSync(path, mode);
}
