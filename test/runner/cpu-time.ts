/** Counts the CPU time of each test file, with that of its daemons, guests and commands. `file-report.ts` prints it. */

import { afterAll } from "vitest";
import { type CpuAccount, cpuAccountOf, withDescendants } from "../../testnet/harness/processes.ts";

declare module "vitest" {
  interface TaskMeta {
    cpuSeconds?: number;
  }
}

/** A process that outlives its parent is found only if a sample sees both. It loses its time after the last sample. */
const SAMPLE_MS = 5000;

let accounts = new Map<number, CpuAccount>();
/** The time of ended processes that was not added to the account of their parent. */
let orphansSeconds = 0;

/** Returns the CPU time that this process and all that it has started have used so far. */
function sample(): number {
  const before = accounts;
  accounts = new Map();
  for (const pid of withDescendants([process.pid, ...before.keys()])) {
    const account = cpuAccountOf(pid);
    if (account !== undefined) accounts.set(pid, account);
  }
  for (const [pid, account] of before) {
    if (!accounts.has(pid) && !before.has(account.parent)) orphansSeconds += totalOf(account);
  }
  return accounts.values().reduce((sum, account) => sum + totalOf(account), orphansSeconds);
}

function totalOf({ seconds, endedChildrenSeconds }: CpuAccount): number {
  return seconds + endedChildrenSeconds;
}

const atStart = sample();
const timer = setInterval(sample, SAMPLE_MS).unref();

// biome-ignore lint/correctness/noEmptyPattern: vitest demands this pattern for the first parameter.
afterAll(({}, file) => {
  clearInterval(timer);
  file.meta.cpuSeconds = sample() - atStart;
});
