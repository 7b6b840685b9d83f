/** Finds out how many cores of this machine are free for optional work, such as compression. */

import { readFile } from "node:fs/promises";
import type { Clock } from "./clock.ts";

const POLL_EVERY_MS = 1_000;
/** The unit of the kernel's CPU times: hundredths of a second. */
const TICKS_PER_SECOND = 100;

export class SpareCores {
  readonly #clock: Clock;
  readonly #idleSeconds: () => Promise<number | undefined>;
  #count = Number.POSITIVE_INFINITY;
  #usedMs = 0;
  #last: { atMs: number; idleSeconds: number } | undefined;
  #lookedAtMs = Number.NEGATIVE_INFINITY;

  /**
   * `idleSeconds` returns how long all cores together have been idle since the machine started; undefined if the
   * system does not report that.
   */
  constructor(clock: Clock, idleSeconds = idleSecondsOfSystem) {
    this.#clock = clock;
    this.#idleSeconds = idleSeconds;
  }

  /** How many cores were free in about the last second. Cores that did optional work (see `used`) count as free. */
  get count(): number {
    void this.look();
    return this.#count;
  }

  /** Records that optional work has kept a core busy for this long. */
  used(ms: number): void {
    this.#usedMs += ms;
  }

  /** Measures again if the last measurement is too old. Resolves when `count` is up to date. */
  async look(): Promise<void> {
    const atMs = this.#clock.nowMs();
    if (atMs - this.#lookedAtMs < POLL_EVERY_MS) return;
    this.#lookedAtMs = atMs;
    const idleSeconds = await this.#idleSeconds();
    if (idleSeconds === undefined) return;
    const last = this.#last;
    // Use the last measurement only if it is recent. Otherwise the average since then says nothing about the present.
    if (last !== undefined && atMs - last.atMs < 5 * POLL_EVERY_MS) {
      this.#count = ((idleSeconds - last.idleSeconds) * 1000 + this.#usedMs) / (atMs - last.atMs);
    }
    this.#last = { atMs, idleSeconds };
    this.#usedMs = 0;
  }
}

async function idleSecondsOfSystem(): Promise<number | undefined> {
  // A sandbox may hide the file.
  const text = await readFile("/proc/stat", "latin1").catch(() => "");
  return idleSecondsIn(text);
}

/** Returns the idle seconds in `stat`, the text of /proc/stat. Time spent waiting for a disk (iowait) counts as idle. */
export function idleSecondsIn(stat: string): number | undefined {
  const [, idle, waiting] = /^cpu +(?:\d+ +){3}(\d+) +(\d+)/.exec(stat) ?? [];
  return idle === undefined ? undefined : (Number(idle) + Number(waiting)) / TICKS_PER_SECOND;
}
