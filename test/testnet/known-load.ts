/**
 * A load of known size, for the tests of the meters. The program reads one order a line, and prints a line when it has
 * carried the order out. Each load watches its own CPU clock, so its size does not depend on other work on the machine.
 *
 *     burn SECONDS      uses this much CPU time
 *     vcpu SECONDS      the same in a thread that is named like a vCPU of QEMU, and that ends afterwards
 *     child SECONDS     the same in a child process that ends afterwards; its start is part of the time
 *     fill MIB          writes to this much new memory, and keeps it
 */

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";
import { isMainThread, Worker, workerData } from "node:worker_threads";

const secondsOf = ({ user, system }: NodeJS.CpuUsage): number => (user + system) / 1e6;

function burnUntil(seconds: number, clock: () => NodeJS.CpuUsage): void {
  while (secondsOf(clock()) < seconds);
}

const kept: Buffer[] = [];

const ORDERS: Record<string, (size: number) => unknown> = {
  burn: (seconds) => burnUntil(secondsOf(process.cpuUsage()) + seconds, process.cpuUsage),
  vcpu: (seconds) => once(new Worker(import.meta.filename, { workerData: seconds }), "exit"),
  child: (seconds) => execFileSync(process.execPath, [import.meta.filename, `${seconds}`]),
  fill: (mib) => kept.push(Buffer.alloc(mib << 20, 1)),
};

if (!isMainThread) {
  // The meter meets the thread before it has its name.
  burnUntil((workerData as number) / 2, process.threadCpuUsage);
  writeFileSync("/proc/thread-self/comm", "CPU 0/TCG");
  burnUntil(workerData as number, process.threadCpuUsage);
  // A vCPU, too, stands still before it ends: its guest was paused for the handover.
  await pause(500);
} else if (process.argv[2] !== undefined) {
  burnUntil(Number(process.argv[2]), process.cpuUsage);
} else {
  for await (const line of createInterface({ input: process.stdin })) {
    const [order = "", size] = line.split(" ");
    await ORDERS[order]!(Number(size));
    console.log("done");
  }
}
