/**
 * Describes a libvirt guest after a failed run. If it hangs, its threads tell why: QEMU's main thread waits in `futex` if
 * a vCPU holds the big lock, and in `poll` if it is idle or waits for a disk.
 */

import { readFileSync } from "node:fs";
import { quietly } from "../../../protocol/errors.ts";
import { cpuAccountOf, threadNameOf, threadsOf } from "../../harness/processes.ts";
import type { LibvirtHosts } from "./libvirt-hosts.ts";

const LOG_LINES = 5;

/** Returns a line for each thread of the guest's QEMU, and the end of libvirt's log for the guest. */
export function describeGuest(libvirt: LibvirtHosts, host: string, name: string): string[] {
  const pid = Number(textOf(libvirt.path(host, `/run/libvirt/qemu/${name}.pid`)));
  const threads = threadsOf(pid).map((tid) => {
    const place = textOf(`/proc/${pid}/task/${tid}/wchan`);
    const state = place === "0" ? "runs" : `waits in ${place}`;
    return `${threadNameOf(pid, tid)} ${state}, after ${cpuAccountOf(pid, tid)?.seconds} s of CPU time`;
  });
  const log = textOf(libvirt.path(host, `/var/log/libvirt/qemu/${name}.log`)).split("\n");
  return [...threads, ...log.slice(-LOG_LINES)].filter((line) => line !== "");
}

function textOf(path: string): string {
  return quietly(() => readFileSync(path, "utf8").trim()) ?? "";
}
