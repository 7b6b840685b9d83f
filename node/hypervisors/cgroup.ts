/**
 * Limits what a process may use of the host, such as memory, by a cgroup of its own. Needs version 2 of cgroups, and
 * the permission to write to their root folder, which most containers do not have.
 */

import { readFileSync } from "node:fs";
import { readdir, rmdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { makeFolder } from "../system/make-folder.ts";
import { startTimeOf } from "../system/process-start.ts";

/** For each file of the cgroup, such as `memory.max`: the value that is written to it. */
export type Limits = Readonly<Record<string, string>>;

export const CGROUP_PARENT = "sojourn";

/**
 * Moves the process to a cgroup `sojourn/<name>.<pid>`. Rejects with the system's error if the host offers no such limits;
 * the process then stays where it is.
 */
export async function limitProcess(
  pid: number,
  { name, limits }: { name: string; limits: Limits },
): Promise<void> {
  const root = rootOfCgroups();
  if (root === undefined) throw new Error("this host has no cgroups of version 2");
  const parent = join(root, CGROUP_PARENT);
  // Programs that monitor the host read the cgroups as other users.
  makeFolder(parent);
  await removeOld(parent);
  const controllers = [...new Set(Object.keys(limits).map(controllerOf))].map((one) => `+${one}`);
  for (const folder of [root, parent])
    await writeFile(join(folder, "cgroup.subtree_control"), controllers.join(" "));
  const own = join(parent, `${name}.${pid}`);
  makeFolder(own);
  for (const [file, value] of Object.entries(limits)) await writeFile(join(own, file), value);
  await writeFile(join(own, "cgroup.procs"), String(pid));
}

/** True if the cgroups of this host have the files with which these limits are set. */
export function offersLimits(files: readonly string[]): boolean {
  const root = rootOfCgroups();
  if (root === undefined) return false;
  const offered = readFileSync(join(root, "cgroup.controllers"), "utf8").trim().split(" ");
  return files.every((file) => offered.includes(controllerOf(file)));
}

function controllerOf(file: string): string {
  return file.split(".", 1)[0]!;
}

/**
 * Returns the folder where version 2 of cgroups is mounted; undefined if it is not. Some hosts have version 1 too.
 */
function rootOfCgroups(): string | undefined {
  const mounts = readFileSync("/proc/self/mountinfo", "utf8").split("\n");
  return mounts.find((line) => line.includes(" - cgroup2 "))?.split(" ")[4];
}

/** Removes the cgroups of processes that have ended. */
async function removeOld(parent: string): Promise<void> {
  for (const entry of await readdir(parent, { withFileTypes: true })) {
    const pid = Number(/\.(\d+)$/.exec(entry.name)?.[1]);
    // Ignore the error: another daemon may have removed the cgroup, or the ended process may have left child
    // processes in it.
    if (entry.isDirectory() && startTimeOf(pid) === undefined)
      await rmdir(join(parent, entry.name)).catch(() => undefined);
  }
}
