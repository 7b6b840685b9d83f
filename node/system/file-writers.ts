/** Asks the kernel whether any process has a file open for writing. That costs far less than a search of /proc. */

import { open, stat } from "node:fs/promises";
import { constants } from "node:os";
import { optionCalls } from "./libc.ts";

const [F_SETSIG, F_SETLEASE] = [10, 1024];
const [F_RDLCK, F_UNLCK] = [0, 2];

/**
 * True if the path leads to a regular file that no process, this one included, and no loop device can write to. The kernel
 * grants a read lease only then. False also if it cannot tell, as on a file system without leases.
 */
export async function hasNoWriter(path: string): Promise<boolean> {
  const calls = optionCalls();
  // Ignore the errors: the caller searches then, and reports them.
  if (calls === undefined || !(await stat(path).catch(() => undefined))?.isFile()) return false;
  const file = await open(path, "r").catch(() => undefined);
  if (file === undefined) return false;
  // If a writer comes during the lease, the kernel sends a signal. The default, SIGIO, would end this process.
  const isGranted =
    calls.control(file.fd, F_SETSIG, constants.signals.SIGURG) === 0 &&
    calls.control(file.fd, F_SETLEASE, F_RDLCK) === 0;
  if (isGranted) calls.control(file.fd, F_SETLEASE, F_UNLCK);
  await file.close();
  return isGranted;
}
