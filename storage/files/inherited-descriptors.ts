/**
 * Keeps child processes from inheriting descriptors that they were not given.
 *
 * Node opens everything with `O_CLOEXEC`, but LevelDB does not, and its threads open files at any time. So a process
 * with an open LevelDB cannot mark its descriptors before a `spawn`: another one may appear in between. The child has to
 * close them. Our data process does that at its start, which covers every guest, hook and helper that it starts later.
 * Other programs are started through a shell that does it for them.
 */

import { closeSync, readdirSync, readFileSync } from "node:fs";
import { readlink, realpath } from "node:fs/promises";
import { linuxCalls } from "./linux.ts";

const STDERR = 2;
const O_CLOEXEC = 0o2000000;
/** The `ioctl` that sets `O_CLOEXEC`. */
const FIOCLEX = 0x5451;

/** Bash, because a POSIX shell cannot name a descriptor above 9. */
const CLOSE_AND_RUN = `
  for path in /proc/self/fd/*; do
    fd=\${path##*/}
    [[ $fd == [012] || $fd == "*" ]] || exec {fd}>&-
  done
  exec "$@"`;

/**
 * Closes the files of the parent's LevelDB, and keeps this process's children from inheriting any other descriptor
 * but the standard streams. Those others must stay open: a profiler or a preloaded library may own one, and would then
 * write into whatever gets its number next, such as a VM's disk.
 */
export async function closeInheritedDescriptors(databaseFolder: string): Promise<void> {
  // Ignore the error: a descriptor that is not proven to be LevelDB's stays open.
  const folder = await realpath(databaseFolder).catch(() => databaseFolder);
  for (const fd of readdirSync("/proc/self/fd").map(Number)) {
    if (fd <= STDERR || !isInheritable(fd)) continue;
    // Ignore the error: its owner has closed it meanwhile.
    const path = await readlink(`/proc/self/fd/${fd}`).catch(() => "");
    if (`${path}/`.startsWith(`${folder}/`)) closeSync(fd);
    else await linuxCalls()?.ioctlLater(fd, FIOCLEX, Buffer.alloc(0));
  }
}

/**
 * Returns a command line that runs the program with only its standard streams. For a process that may have LevelDB open.
 * If there is no such program, the exit code is 127.
 */
export function withStandardStreamsOnly(program: string, args: readonly string[]): [string, string[]] {
  // These options keep bash from running the user's start-up files.
  return ["bash", ["--norc", "-p", "-c", CLOSE_AND_RUN, "sojourn", program, ...args]];
}

function isInheritable(fd: number): boolean {
  try {
    const [, flags = ""] = /^flags:\s+(\d+)$/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, "latin1")) ?? [];
    return (Number.parseInt(flags, 8) & O_CLOEXEC) === 0;
  } catch (error) {
    // The descriptor with which the list was read is closed already.
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return false;
    throw error;
  }
}
