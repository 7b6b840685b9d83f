/**
 * Caps a QEMU's vCPU threads with a cgroup. Its other threads, which send the memory, keep their speed, and the guest's
 * clock stays right.
 */

import { readdirSync, readFileSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { quotaFor } from "../cpu-quota.ts";
import { DomainFolder } from "../domain-folder.ts";
import { GuardedCap } from "../guarded-cap.ts";
import type { CpuCap } from "../hypervisor.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { capThreads, ThreadGroup, threadGroupOf, uncapScript, uncapThreads } from "../thread-cgroup.ts";

type Deps = { runDir: string; clientOf(id: string): Promise<QmpClient> };
type Vcpus = { pid: number; threads: number[] };

const MEASURE_MS = 300;
/** The unit of CPU times in /proc/PID/stat. */
const TICK_MS = 10;

export function qemuCpuCap(deps: Deps): CpuCap {
  return new GuardedCap(
    {
      note: ThreadGroup,
      usedCores: async (id) => {
        const vcpus = await vcpusOf(id, deps);
        const [beforeMs, sinceMs] = [cpuMsOf(vcpus), performance.now()];
        await pause(MEASURE_MS);
        return (cpuMsOf(vcpus) - beforeMs) / (performance.now() - sinceMs);
      },
      prepare: async (id) => {
        const { pid, threads } = await vcpusOf(id, deps);
        return threadGroupOf(pid, { name: id, threads });
      },
      apply: async (group, wish) => {
        const quota = quotaFor(wish);
        await capThreads(group, quota);
        return quota.quotaUs / quota.periodUs;
      },
      undo: uncapThreads,
      undoScript: uncapScript,
    },
    deps.runDir,
  );
}

/** Returns only threads of the VM's own process, whatever QEMU says. It names them as its own PID namespace does. */
async function vcpusOf(id: string, { runDir, clientOf }: Deps): Promise<Vcpus> {
  const named = (await (await clientOf(id)).execute("query-cpus-fast")).map((cpu) => cpu["thread-id"]);
  const pid = (await new DomainFolder({ runDir, id }).process())?.pid ?? adoptedPidOf(named[0] ?? 0);
  const threads = readdirSync(`/proc/${pid}/task`)
    .map(Number)
    .filter((thread) => named.includes(statusOf(thread, "NSpid").at(-1) ?? thread));
  if (threads.length === 0) throw new Error("the threads of its vCPUs were not found");
  return { pid, threads };
}

/** The process of a QEMU that another program has started is known only by its threads. */
function adoptedPidOf(thread: number): number {
  const [pid] = statusOf(thread, "Tgid");
  if (pid !== undefined && /qemu|kvm/.test(readFileSync(`/proc/${pid}/comm`, "utf8"))) return pid;
  throw new Error("its QEMU's process was not found");
}

/** Returns the numbers in a line of the thread's status; none if the thread has ended. */
function statusOf(thread: number, field: string): number[] {
  try {
    const line = new RegExp(`^${field}:\\s*(.*)$`, "m").exec(readFileSync(`/proc/${thread}/status`, "utf8"));
    return line?.[1]?.split(/\s+/).map(Number) ?? [];
  } catch {
    return [];
  }
}

function cpuMsOf({ pid, threads }: Vcpus): number {
  return threads.reduce((sum, thread) => sum + threadCpuMs(`/proc/${pid}/task/${thread}`), 0);
}

function threadCpuMs(folder: string): number {
  try {
    return Number.parseInt(readFileSync(`${folder}/schedstat`, "utf8"), 10) / 1e6;
  } catch {
    // This kernel keeps no scheduler statistics. The thread's name may contain blanks, so count from its end.
    const stat = readFileSync(`${folder}/stat`, "latin1");
    const [user = 0, system = 0] = stat
      .slice(stat.lastIndexOf(")") + 2)
      .split(" ")
      .slice(11, 13)
      .map(Number);
    return (user + system) * TICK_MS;
  }
}
