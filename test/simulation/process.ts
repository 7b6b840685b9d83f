/**
 * One run of a host's daemon, from its start to its end or death. All effects of the daemon go through its process:
 * once that is dead, it can no longer write, send or set a timer, although its code may continue. So a `kill -9` can
 * happen between any two system calls, even in code that never awaits.
 *
 * If the process dies during a system call, the call takes effect before the death or never.
 */
import type { Clock } from "./clock.ts";
import type { Prng } from "./prng.ts";

export type DeathRisk = {
  /** Returns the chance, in thousandths, that the process dies at a point where it may die. */
  perMille: () => number;
  /** Kills the process, or cuts its host's power. */
  strike: (process: Process, where: string) => void;
};

export class Process {
  readonly clock: Clock;
  readonly prng: Prng;
  readonly #risk: DeathRisk;
  #alive = true;
  readonly #open = new Set<() => void>();

  constructor(deps: { clock: Clock; prng: Prng; risk: DeathRisk }) {
    this.clock = deps.clock;
    this.prng = deps.prng;
    this.#risk = deps.risk;
  }

  get alive(): boolean {
    return this.#alive;
  }

  after(delayMs: number, action: () => void): void {
    this.clock.after(delayMs, () => {
      if (this.#alive) action();
    });
  }

  sleep(delayMs: number): Promise<void> {
    return new Promise((resolve) => this.after(delayMs, resolve));
  }

  /** Call this wherever the process may die. Returns whether it is still alive. */
  point(where: string): boolean {
    if (this.#alive && this.prng.perMille(this.#risk.perMille())) this.#risk.strike(this, where);
    return this.#alive;
  }

  /** Simulates a system call, which completes after `delayMs`. It takes effect at some moment before that. */
  call<T>(delayMs: number, effect: () => T): Promise<T> {
    return new Promise((resolve, reject) => {
      let complete: (() => void) | undefined;
      const happen = (): void => {
        if (!this.#open.delete(happen)) return;
        try {
          const result = effect();
          complete = () => resolve(result);
        } catch (error) {
          complete = () => reject(error);
        }
      };
      this.#open.add(happen);
      this.clock.after(this.prng.between(0, delayMs), happen);
      this.clock.after(delayMs, () => {
        happen();
        if (this.#alive) complete?.();
      });
    });
  }

  die(): void {
    if (!this.#alive) return;
    this.#alive = false;
    for (const happen of [...this.#open]) {
      if (this.prng.chance(50)) happen();
      else this.#open.delete(happen);
    }
  }
}
