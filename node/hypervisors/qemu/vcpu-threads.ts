/** Finds the process of a running QEMU, and the threads of its vCPUs. */

import { readdirSync, readFileSync } from "node:fs";
import { DomainFolder } from "../domain-folder.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";

export type QemuAccess = { runDir: string; clientOf(id: string): Promise<QmpClient> };
export type Vcpus = { pid: number; threads: number[] };

/** Returns the vCPU threads. QEMU reports ids from its own PID namespace; only threads of its process are accepted. */
export async function vcpusOf(id: string, { runDir, clientOf }: QemuAccess): Promise<Vcpus> {
  const named = (await (await clientOf(id)).execute("query-cpus-fast")).map((cpu) => cpu["thread-id"]);
  const pid = (await new DomainFolder({ runDir, id }).process())?.pid ?? adoptedPidOf(named[0] ?? 0);
  const threads = readdirSync(`/proc/${pid}/task`)
    .map(Number)
    .filter((thread) => named.includes(statusOf(thread, "NSpid").at(-1) ?? thread));
  if (threads.length === 0) throw new Error("the threads of its vCPUs were not found");
  return { pid, threads };
}

/** Returns the pid of an adopted QEMU from one of its thread ids, which are all that we know of it. */
function adoptedPidOf(thread: number): number {
  const [pid] = statusOf(thread, "Tgid");
  if (pid !== undefined && /qemu|kvm/.test(readFileSync(`/proc/${pid}/comm`, "utf8"))) return pid;
  throw new Error("its QEMU's process was not found");
}

/** Returns the numbers in a line of the thread's status; none if the thread has ended. */
export function statusOf(thread: number, field: string): number[] {
  try {
    const line = new RegExp(`^${field}:\\s*(.*)$`, "m").exec(readFileSync(`/proc/${thread}/status`, "utf8"));
    return line?.[1]?.split(/\s+/).map(Number) ?? [];
  } catch {
    return [];
  }
}
