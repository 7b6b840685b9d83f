/**
 * After a start of the daemon, asks other hosts for this host's own placement records. If the data folder came back
 * from a backup, these records are newer than the journal. No VM starts before some hosts have answered.
 */

export type FirstAnswersDeps = {
  /**
   * All other members, those known to be alive first. The rest is included because a host that just started knows few.
   */
  members(): readonly string[];
  /** Sends the request. The request or its answer may be lost, so it is repeated. */
  ask(host: string): void;
};

/** Number of hosts that must answer. Two are enough: all hosts have the same records, unless one of them was down. */
const ENOUGH = 2;
const ASKED_MAX = 8;
/** How long the first start of a VM waits, if no host answers. */
const WITHIN_MS = 3_000;
/** Delay before the request is repeated. It is just over a second, because a host answers at most once a second. */
const AGAIN_MS = 1_100;

export class FirstAnswers {
  readonly #deps: FirstAnswersDeps;
  readonly #answered = new Set<string>();
  readonly #options: { withinMs: number; againMs: number };
  #asking: Promise<void> | undefined;
  #settle: (() => void) | undefined;

  constructor(deps: FirstAnswersDeps, options = { withinMs: WITHIN_MS, againMs: AGAIN_MS }) {
    this.#deps = deps;
    this.#options = options;
  }

  /** Call this when a host has sent all records that this host lacked. */
  answered(host: string): void {
    this.#answered.add(host);
    this.#settle?.();
  }

  /** Resolves when enough hosts have answered, or on a timeout. Later calls share the first call's result. */
  wait(): Promise<void> {
    this.#asking ??= this.#ask();
    return this.#asking;
  }

  async #ask(): Promise<void> {
    const { members } = this.#deps;
    const isEnough = (): boolean => this.#answered.size >= Math.min(ENOUGH, members().length);
    if (isEnough()) return;
    const ask = (): void => {
      const silent = members().filter((host) => !this.#answered.has(host));
      for (const host of silent.slice(0, ASKED_MAX)) this.#deps.ask(host);
    };
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#settle = () => isEnough() && resolve();
    const again = setInterval(ask, this.#options.againMs);
    const end = setTimeout(resolve, this.#options.withinMs);
    ask();
    await promise;
    clearInterval(again);
    clearTimeout(end);
    this.#settle = undefined;
  }
}
