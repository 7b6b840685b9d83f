/** Finds the QEMU process of a libvirt VM. Works while libvirt is down, and while QEMU waits for our exports. */

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { startTimeOf } from "../../system/process-start.ts";
import type { ProcessFile } from "../domain-folder.ts";

/** Returns undefined if the VM has no QEMU that can be seen. `runFolder`: the folder of libvirt's sockets. */
export function qemuProcessOf(runFolder: string, uuid: string): ProcessFile | undefined {
  return findQemu(runFolder, uuid)?.process;
}

/** Returns the file in which libvirt keeps the state of a running VM and of its jobs. */
export function statusPathOf(runFolder: string, uuid: string): string | undefined {
  return findQemu(runFolder, uuid)?.pidPath.replace(/pid$/, "xml");
}

function findQemu(runFolder: string, uuid: string): { process: ProcessFile; pidPath: string } | undefined {
  const folder = join(runFolder, "qemu");
  // Ignore errors: a process may end, or close a file, at any time.
  for (const name of quietly(() => readdirSync(folder)) ?? []) {
    if (!name.endsWith(".pid")) continue;
    const pidPath = join(folder, name);
    const pid = Number(quietly(() => readFileSync(pidPath, "latin1")));
    const startTime = quietly(() => isQemuOf(pid, uuid)) ? startTimeOf(pid) : undefined;
    if (startTime !== undefined) return { process: { pid, startTime }, pidPath };
  }
  return undefined;
}

function isQemuOf(pid: number, uuid: string): boolean {
  if (!readFileSync(`/proc/${pid}/cmdline`, "latin1").includes(`\0-uuid\0${uuid}\0`)) return false;
  // Tell QEMU from a wrapper script, which has the same arguments, but only one thread and no open disk.
  return readdirSync(`/proc/${pid}/task`).length > 1 && readdirSync(`/proc/${pid}/fd`).length > 0;
}
