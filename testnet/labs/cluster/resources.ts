/** The CPU time and memory of a daemon's processes, from the kernel's counters. */

import { readFileSync } from "node:fs";
import { cpuAccountOf } from "../../harness/processes.ts";
import { pause } from "../../harness/waiting.ts";

export type Cost = {
  /** Includes the programs that the process has run to their end. */
  cpuSeconds: number;
  /** The size of all memory pages that the process uses, including those that it shares with other processes. */
  rssBytes: number;
  /** The size of the memory pages that the process uses, where a page shared by n processes counts as 1/n. */
  pssBytes: number;
};

export function costOf(pid: number): Cost {
  const account = cpuAccountOf(pid);
  if (account === undefined) throw new Error(`process ${pid} ended while it was measured`);
  const rollup = readFileSync(`/proc/${pid}/smaps_rollup`, "latin1");
  const bytes = (name: string): number =>
    Number(new RegExp(`^${name}:\\s+(\\d+) kB$`, "m").exec(rollup)?.[1] ?? 0) * 1024;
  return {
    cpuSeconds: account.seconds + account.endedChildrenSeconds,
    rssBytes: bytes("Rss"),
    pssBytes: bytes("Pss"),
  };
}

/** Returns the largest RSS that the process has had since its start. Throws if the process has ended. */
export function peakBytesOf(pid: number): number {
  const kiB = /^VmHWM:\s+(\d+) kB$/m.exec(readFileSync(`/proc/${pid}/status`, "latin1"))?.[1];
  if (kiB === undefined) throw new Error(`process ${pid} ended while it was measured`);
  return Number(kiB) * 1024;
}

export type Rest = { cpuPercent: number; rssMiB: number; pssMiB: number };

/** Measures what each process uses in `seconds` of rest. */
export async function atRest(pids: readonly number[], seconds: number): Promise<Rest[]> {
  const startMs = performance.now();
  const before = pids.map(costOf);
  await pause(seconds * 1000);
  const elapsed = (performance.now() - startMs) / 1000;
  return pids.map((pid, index) => {
    const { cpuSeconds, rssBytes, pssBytes } = costOf(pid);
    return {
      cpuPercent: (100 * (cpuSeconds - before[index]!.cpuSeconds)) / elapsed,
      rssMiB: rssBytes / 2 ** 20,
      pssMiB: pssBytes / 2 ** 20,
    };
  });
}
