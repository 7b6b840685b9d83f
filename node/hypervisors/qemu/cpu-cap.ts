/**
 * Caps a QEMU's vCPU threads with a cgroup. Its other threads, which send the memory, keep their speed, and the guest's
 * clock stays right.
 */

import { readFileSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { quotaFor } from "../cpu-quota.ts";
import type { CpuCap } from "../hypervisor.ts";
import { capThreads, ThreadGroup, threadGroupOf, uncapScript, uncapThreads } from "../thread-cgroup.ts";
import { WatchedCap } from "../watched-cap.ts";
import { type QemuAccess, type Vcpus, vcpusOf } from "./vcpu-threads.ts";

const MEASURE_MS = 300;
/** The unit of CPU times in /proc/PID/stat. */
const TICK_MS = 10;

export function qemuCpuCap(deps: QemuAccess): CpuCap {
  return new WatchedCap(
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
