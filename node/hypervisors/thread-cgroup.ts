/**
 * Caps the CPU time of some threads of a process, by a cgroup below the process's own. Works with both versions of
 * cgroups. The process keeps all its other limits.
 */

import { existsSync, readFileSync } from "node:fs";
import { readdir, readFile, rmdir, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { z } from "zod";
import { makeFolder } from "../system/make-folder.ts";
import { CGROUP_PARENT, limitProcess } from "./cgroup.ts";
import type { CpuQuota } from "./cpu-quota.ts";

export const ThreadGroup = z.object({
  version: z.literal([1, 2]),
  folder: z.string(),
  threads: z.array(z.int().positive()),
});
export type ThreadGroup = z.infer<typeof ThreadGroup>;

const FILES = {
  1: { threads: "tasks", quota: "cpu.cfs_quota_us", unlimited: "-1" },
  2: { threads: "cgroup.threads", quota: "cpu.max", unlimited: "max" },
} as const;

/**
 * Returns the cgroup in which these threads of the process can be capped, without creating it. Rejects if this host has
 * none. `name`: the VM's id.
 */
export async function threadGroupOf(
  pid: number,
  { name, threads }: { name: string; threads: readonly number[] },
): Promise<ThreadGroup> {
  let own = cpuCgroupOf(pid);
  if (own.version === 2) {
    // A process started without limits is still in the daemon's cgroup. Do not change that cgroup: systemd owns it,
    // unless the unit has `Delegate=`. A daemon that cannot move the process out needs that delegation.
    const isOurs = dirname(own.folder) === join(own.root, CGROUP_PARENT);
    if (isOurs || own.folder === cpuCgroupOf(process.pid).folder)
      await limitProcess(pid, { name, limits: { "cpu.max": "max" } }).catch(() => undefined);
    own = cpuCgroupOf(pid);
    const controllers = await readFile(join(own.folder, "cgroup.controllers"), "utf8");
    if (!controllers.split(/\s/).includes("cpu"))
      throw new Error(
        `its cgroup ${own.folder} lacks the controller cpu, which Delegate=cpu gives to a systemd unit`,
      );
  }
  return { version: own.version, folder: join(own.folder, `sojourn-slowed.${pid}`), threads: [...threads] };
}

export async function capThreads(
  { version, folder, threads }: ThreadGroup,
  { quotaUs, periodUs }: CpuQuota,
): Promise<void> {
  makeFolder(folder);
  if (version === 1) {
    await writeFile(join(folder, "cpu.cfs_period_us"), `${periodUs}`);
    await writeFile(join(folder, "cpu.cfs_quota_us"), `${quotaUs}`);
  } else {
    await writeFile(join(folder, "cgroup.type"), "threaded");
    await writeFile(join(dirname(folder), "cgroup.subtree_control"), "+cpu");
    await writeFile(join(folder, "cpu.max"), `${quotaUs} ${periodUs}`);
  }
  for (const thread of threads) await writeFile(join(folder, FILES[version].threads), `${thread}`);
}

/** Lifts the cap and removes its cgroup. Idempotent. */
export async function uncapThreads({ version, folder }: ThreadGroup): Promise<void> {
  const { threads, quota, unlimited } = FILES[version];
  if (existsSync(join(folder, quota))) await writeFile(join(folder, quota), unlimited);
  // The cap is lifted. Ignore errors from here on: the threads may be ending, and an empty cgroup does no harm.
  const members = await readFile(join(folder, threads), "utf8").catch(() => "");
  for (const thread of members.split("\n").filter((line) => line !== ""))
    await writeFile(join(dirname(folder), threads), thread).catch(() => undefined);
  await rmdir(folder).catch(() => undefined);
  if (version === 2) await disableCpuIfUnused(dirname(folder)).catch(() => undefined);
}

async function disableCpuIfUnused(parent: string): Promise<void> {
  const entries = await readdir(parent, { withFileTypes: true });
  if (!entries.some((entry) => entry.isDirectory()))
    await writeFile(join(parent, "cgroup.subtree_control"), "-cpu");
}

/** `uncapThreads` as a script for `sh`. */
export function uncapScript({ version, folder }: ThreadGroup): { script: string; values: readonly string[] } {
  const { threads, quota, unlimited } = FILES[version];
  const moveBack = `for thread in $(cat "$1/${threads}"); do echo "$thread" >"$1/../${threads}"; done`;
  return { script: `echo ${unlimited} >"$1/${quota}"; ${moveBack}; rmdir "$1"`, values: [folder] };
}

/** Returns the folder of the process's cgroup in the hierarchy that has the controller `cpu`, and that hierarchy's root. */
function cpuCgroupOf(pid: number): { version: 1 | 2; root: string; folder: string } {
  const lines = readFileSync(`/proc/${pid}/cgroup`, "utf8").split("\n");
  const groups = lines.map((line) => /^\d+:([^:]*):(.*)$/.exec(line) ?? []);
  const hasCpu = (list = ""): boolean => list.split(",").includes("cpu");
  const first = groups.find(([, controllers]) => hasCpu(controllers));
  const [, , path] = first ?? groups.find(([, controllers]) => controllers === "") ?? [];
  for (const line of readFileSync("/proc/self/mountinfo", "utf8").split("\n")) {
    const [own = "", rest = ""] = line.split(" - ");
    const [type, , options] = rest.split(" ");
    const [, , , top = "", root = ""] = own.split(" ");
    const isIt = first === undefined ? type === "cgroup2" : type === "cgroup" && hasCpu(options);
    // A container mounts only its own part of the hierarchy, from `top` on.
    if (isIt && path?.startsWith(top))
      return { version: first === undefined ? 2 : 1, root, folder: join(root, path.slice(top.length), ".") };
  }
  throw new Error("this host has no cgroups with the controller cpu");
}
