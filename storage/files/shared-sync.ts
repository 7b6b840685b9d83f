/**
 * Lets many callers share one disk flush.
 *
 * A flush covers only writes made before it began. So callers that come during a flush need another one, but they can
 * all share that one. At most one flush runs and one waits.
 */
export class SharedSync {
  readonly #operation: () => Promise<void>;
  #settled: Promise<void> = Promise.resolve();
  #queued: Promise<void> | undefined;

  constructor(operation: () => Promise<void>) {
    this.#operation = operation;
  }

  /** Runs the operation, together with other callers. Completes when a run has ended that began after this call. */
  request(): Promise<void> {
    if (this.#queued !== undefined) return this.#queued;
    const run = this.#settled.then(() => {
      this.#queued = undefined;
      return this.#operation();
    });
    this.#queued = run;
    this.#settled = run.catch(() => {});
    return run;
  }

  /** Completes when no run is in progress or waiting, even if runs failed. */
  async idle(): Promise<void> {
    let settled: Promise<void>;
    do {
      settled = this.#settled;
      await settled;
    } while (settled !== this.#settled);
  }
}
