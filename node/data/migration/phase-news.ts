/**
 * Announces a migration's new phase to its listeners. An announcement costs CPU time (records are signed and gossiped,
 * progress goes through the control process), and around the handover a frozen guest needs that time. So the phases
 * during the freeze are announced only after `LASTS_MS`.
 */

const FROZEN: readonly string[] = [
  "freezing",
  "preparing",
  "handing-over",
  "loading",
  "prepared",
  "resuming",
];
const LASTS_MS = 500;

export class PhaseNews {
  readonly #tell: () => void;
  #later: NodeJS.Timeout | undefined;

  constructor(tell: () => void) {
    this.#tell = tell;
  }

  tell(phase: string): void {
    if (FROZEN.includes(phase)) {
      this.#later ??= setTimeout(() => this.#now(), LASTS_MS).unref();
    } else {
      this.#now();
    }
  }

  #now(): void {
    clearTimeout(this.#later);
    this.#later = undefined;
    this.#tell();
  }
}
