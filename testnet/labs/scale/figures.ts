/** Measures a daemon by the clock and in CPU time, which other work on the machine changes less. */

import type { ClusterHost } from "../../harness/cluster.ts";
import { median } from "../../harness/figures/statistics.ts";
import { cpuAccountOf } from "../../harness/processes.ts";
import { costOf } from "../cluster/resources.ts";

/** `cpuSeconds`: of the daemon's two processes, and of the commands that were run. */
export type Cost = { seconds: number; cpuSeconds: number };

/** Returns the median time and the mean CPU time of `runs` runs. The kernel counts CPU time in steps of 10 ms. */
export async function measure(
  host: ClusterHost,
  work: (run: number) => Promise<unknown>,
  runs = 1,
): Promise<Cost> {
  const used = (): number =>
    host
      .pids()
      .reduce((sum, pid) => sum + costOf(pid).cpuSeconds, cpuAccountOf(process.pid)!.endedChildrenSeconds);
  const before = used();
  const times: number[] = [];
  for (let run = 0; run < runs; run++) {
    const startMs = performance.now();
    await work(run);
    times.push((performance.now() - startMs) / 1000);
  }
  return { seconds: median(times), cpuSeconds: (used() - before) / runs };
}

type Line = { figure: string; cpu?: string; aim?: string; isMet?: boolean };

/** Prints a row of the table. A missed aim makes the exit code 1. */
export function say(what: string, { figure, cpu = "", aim = "", isMet = true }: Line): void {
  const cells = [
    what.padEnd(50),
    figure.padStart(10),
    cpu.padStart(18),
    aim.padStart(8),
    isMet ? "" : "MISSED",
  ];
  process.stdout.write(`${cells.join("  ").trimEnd()}\n`);
  if (!isMet) process.exitCode = 1;
}

export function sayTime(what: string, { seconds, cpuSeconds }: Cost, aimSeconds?: number): void {
  say(what, {
    figure: `${seconds.toFixed(2)} s`,
    cpu: `${cpuSeconds.toFixed(2)} s`,
    ...(aimSeconds !== undefined && { aim: `${aimSeconds} s`, isMet: seconds <= aimSeconds }),
  });
}

/** Two measurements of the same work differ by up to this factor. */
const SAME_MAX = 1.5;

export function saySame(what: string, few: Cost, many: Cost): void {
  const factor = many.cpuSeconds / few.cpuSeconds;
  const cpu = [few, many].map(({ cpuSeconds }) => `${(cpuSeconds * 1000).toFixed(1)}`).join(" -> ");
  say(what, {
    figure: `${factor.toFixed(2)} x`,
    cpu: `${cpu} ms`,
    aim: `${SAME_MAX} x`,
    isMet: factor <= SAME_MAX,
  });
}
