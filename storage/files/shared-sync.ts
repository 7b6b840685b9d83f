/**
 * Lets many callers share one disk flush, or another operation that must begin after their call.
 *
 * A flush covers only writes made before it began. So callers that come during a flush need another one, but they can
 * all share that one. At most one flush runs and one waits.
 */
export class SharedSync<Result = void> {
  readonly #operation: () => Promise<Result>;
  #settled: Promise<unknown> = Promise.resolve();
  #queued: Promise<Result> | undefined;

  constructor(operation: () => Promise<Result>) {
    this.#operation = operation;
  }

  /** Runs the operation, together with other callers. Completes when a run has ended that began after this call. */
  request(): Promise<Result> {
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
    let settled: Promise<unknown>;
    do {
      settled = this.#settled;
      await settled;
    } while (settled !== this.#settled);
  }
}
