/** Finds the QEMU process of a libvirt VM. Works while libvirt is down, and while QEMU waits for our exports. */

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { startTimeOf } from "../../system/process-start.ts";
import type { ProcessFile } from "../domain-folder.ts";

/** Returns undefined if the VM has no QEMU that can be seen. `runFolder`: the folder of libvirt's sockets. */
export function qemuProcessOf(runFolder: string, uuid: string): ProcessFile | undefined {
  const folder = join(runFolder, "qemu");
  for (const name of quietly(() => readdirSync(folder)) ?? []) {
    if (!name.endsWith(".pid")) continue;
    const pid = Number(quietly(() => readFileSync(join(folder, name), "latin1")));
    const startTime = quietly(() => isQemuOf(pid, uuid)) ? startTimeOf(pid) : undefined;
    if (startTime !== undefined) return { pid, startTime };
  }
  return undefined;
}

function isQemuOf(pid: number, uuid: string): boolean {
  if (!readFileSync(`/proc/${pid}/cmdline`, "latin1").includes(`\0-uuid\0${uuid}\0`)) return false;
  // A script that wraps QEMU has the same arguments, but one thread and no disk.
  return readdirSync(`/proc/${pid}/task`).length > 1 && readdirSync(`/proc/${pid}/fd`).length > 0;
}

/** Ignores errors: a process may end, or close a file, at any time. */
export function quietly<T>(read: () => T): T | undefined {
  try {
    return read();
  } catch {
    return undefined;
  }
}
