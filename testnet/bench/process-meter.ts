/**
 * Measures the CPU time of processes and of all their descendants, including those that start or end during the
 * measurement. The vCPU threads of QEMU do not count: that is the guest's own work.
 *
 * The meter samples the kernel's counters. A process whose parent is measured counts exactly, because the kernel adds
 * its time to the parent's when it ends. Any other process, and a vCPU thread, counts as of the last sample before its
 * end: the error is at most what it used in `SAMPLE_EVERY_MS`.
 */

import { readFileSync } from "node:fs";
import {
  type CpuAccount,
  cpuAccountOf,
  TICKS_PER_SECOND,
  threadNameOf,
  threadsOf,
  withDescendants,
} from "../harness/processes.ts";

const SAMPLE_EVERY_MS = 50;
/**
 * A search reads all processes of the machine, and would take a core from those that are measured. So the meter
 * searches only in this many samples after a process or thread was started.
 */
const SEARCHES = 2;
/**
 * A daemon has dozens of idle threads. Reading them all each time would slow it more than a program with few. So a thread
 * is in every sample only if it is a vCPU or has used `busySeconds`, and otherwise in one of `everySamples`.
 */
const IDLE_THREADS = { busySeconds: 0.1, everySamples: 10 } as const;
/** The names of QEMU's vCPU threads begin with this text, if QEMU has the option `debug-threads=on`. */
const VCPU_THREAD = "CPU ";

export class ProcessMeter {
  readonly #roots: () => readonly number[];
  /** The processes that existed at the last sample. */
  #processes = new Map<number, CpuAccount>();
  /** The time of the processes that have ended and that no measured parent accounts for. */
  #endedSeconds = 0;
  /** The time of each vCPU thread ever seen. A process's time still includes a thread that has ended. */
  readonly #vcpuSeconds = new Map<number, number>();
  /** The time of each other thread ever seen: at the start of the measurement, and at its last sample. */
  readonly #threads = new Map<number, { pid: number; startSeconds: number; seconds: number }>();
  readonly #startSeconds: number;
  #hasFoundProcess = false;
  #newestId = "";
  #searchesLeft = 0;
  #samples = 0;
  /** The ids of each process's threads, as of the last search. */
  readonly #tids = new Map<number, number[]>();
  readonly #startMachineSeconds: number;
  readonly #timer: NodeJS.Timeout;

  /**
   * `roots` returns the processes to measure. It is called again when any process has started, so one that starts
   * during the measurement is included from its start.
   */
  constructor(roots: () => readonly number[]) {
    this.#roots = roots;
    this.#startSeconds = this.#sample();
    this.#startMachineSeconds = this.#machineTotal();
    for (const thread of this.#threads.values()) thread.startSeconds = thread.seconds;
    this.#timer = setInterval(() => this.#sample(), SAMPLE_EVERY_MS);
  }

  /**
   * Ends the measurement, and returns the CPU seconds of all processes together. Throws if no sample has found a
   * process, unless `mayBeNone`: a program may be missing, or may start and end between two samples.
   */
  end({ mayBeNone = false } = {}): number {
    clearInterval(this.#timer);
    this.#searchesLeft = 1;
    this.#samples = 0;
    const seconds = this.#sample() - this.#startSeconds;
    if (!this.#hasFoundProcess && !mayBeNone)
      throw new Error("the CPU meter has found no process to measure");
    return seconds;
  }

  /**
   * A second count: the CPU seconds of the whole machine, without the vCPUs and this process. It includes the kernel's
   * threads and all other work. Call it right after `end`.
   */
  machineSeconds(): number {
    return this.#machineTotal() - this.#startMachineSeconds;
  }

  #machineTotal(): number {
    const { user, system } = process.cpuUsage();
    return busyTicks() / TICKS_PER_SECOND - (user + system) / 1e6 - sum([...this.#vcpuSeconds.values()]);
  }

  /** Returns the CPU seconds of the busiest of the chosen threads. Call it after `end`. */
  busiestSeconds(isChosen: (pid: number, tid: number) => boolean): number {
    const threads = [...this.#threads].filter(([tid, { pid }]) => isChosen(pid, tid));
    return Math.max(0, ...threads.map(([, { startSeconds, seconds }]) => seconds - startSeconds));
  }

  /** Reads the counters, and returns the time of all measured processes since their starts. */
  #sample(): number {
    const before = this.#processes;
    const known = [...before.keys()];
    const isSearch = this.#isSearchDue();
    const readsAll = this.#samples++ % IDLE_THREADS.everySamples === 0;
    this.#processes = accountsOf(isSearch ? withDescendants([...this.#roots(), ...known]) : known);
    this.#hasFoundProcess ||= this.#processes.size > 0;
    for (const [pid, account] of before)
      if (!this.#processes.has(pid) && !this.#isInherited(account, before))
        this.#endedSeconds += totalOf(account);
    for (const pid of this.#processes.keys()) {
      if (isSearch) this.#tids.set(pid, threadsOf(pid));
      this.#sampleThreads(pid, { readsAll });
    }
    const running = sum([...this.#processes.values()].map(totalOf));
    return running + this.#endedSeconds - sum([...this.#vcpuSeconds.values()]);
  }

  #isSearchDue(): boolean {
    const newestId = readFileSync("/proc/loadavg", "latin1").split(" ").at(-1)!;
    if (newestId !== this.#newestId) this.#searchesLeft = SEARCHES;
    this.#newestId = newestId;
    return this.#searchesLeft-- > 0;
  }

  /** True if the time of a process that has ended went to an ancestor that is still measured. */
  #isInherited({ parent }: CpuAccount, before: ReadonlyMap<number, CpuAccount>): boolean {
    const account = before.get(parent);
    return account !== undefined && (this.#processes.has(parent) || this.#isInherited(account, before));
  }

  #sampleThreads(pid: number, { readsAll }: { readsAll: boolean }): void {
    for (const tid of this.#tids.get(pid) ?? []) {
      const known = this.#threads.get(tid);
      if (!readsAll && known && known.seconds - known.startSeconds < IDLE_THREADS.busySeconds) continue;
      const account = cpuAccountOf(pid, tid);
      if (account === undefined) continue;
      const { seconds } = account;
      // A thread names itself some time after its start.
      if (this.#vcpuSeconds.has(tid) || threadNameOf(pid, tid).startsWith(VCPU_THREAD)) {
        this.#vcpuSeconds.set(tid, seconds);
        this.#threads.delete(tid);
      } else this.#threads.set(tid, { pid, startSeconds: 0, ...known, seconds });
    }
  }
}

/**
 * Measures how much CPU time other processes use, because their work disturbs a measurement. `pids` and this process
 * do not count as others. Nor does a guest's own code, because it runs in threads of its QEMU process.
 */
export class OthersMeter {
  readonly #pids: readonly number[];
  readonly #begunMs = performance.now();
  readonly #begun: number;

  /** Starts the measurement. The processes in `pids` must run until the measurement ends. */
  constructor(pids: readonly number[]) {
    this.#pids = [process.pid, ...pids];
    this.#begun = this.#seconds();
  }

  /** The average number of processors that other processes have used since the start. */
  cores(): number {
    return (1000 * (this.#seconds() - this.#begun)) / (performance.now() - this.#begunMs);
  }

  #seconds(): number {
    const own = this.#pids.map((pid) => {
      const account = cpuAccountOf(pid);
      if (account === undefined) throw new Error(`process ${pid} ended while it was measured`);
      return account.seconds;
    });
    return busyTicks() / TICKS_PER_SECOND - sum(own);
  }
}

/**
 * Reads the accounts of those processes that exist. Reads again if one has ended meanwhile: its time could be in both
 * its own account and its parent's, or in neither.
 */
function accountsOf(pids: readonly number[]): Map<number, CpuAccount> {
  const accounts = new Map<number, CpuAccount>();
  for (const pid of pids) {
    const account = cpuAccountOf(pid);
    if (account !== undefined) accounts.set(pid, account);
  }
  const left = pids.filter((pid) => cpuAccountOf(pid) !== undefined);
  return left.length === pids.length ? accounts : accountsOf(left);
}

function totalOf({ seconds, endedChildrenSeconds }: CpuAccount): number {
  return seconds + endedChildrenSeconds;
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0);
}

/**
 * Returns how long all processors together have been busy. This includes time in which a hypervisor ran other
 * machines.
 */
function busyTicks(): number {
  const [user, nice, system, , , irq, softirq, steal] = readFileSync("/proc/stat", "latin1")
    .split("\n", 1)[0]!
    .split(/\s+/)
    .slice(1)
    .map(Number);
  return user! + nice! + system! + irq! + softirq! + steal!;
}
