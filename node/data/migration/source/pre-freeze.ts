/**
 * Runs the hook `pre-freeze` once in a migration, as soon as little memory is left to copy. Until the hook has ended,
 * the VM is not frozen: each pass over its memory is reported as if much were left. The guest runs on, and so does the
 * copying of its writes.
 */

export class PreFreeze {
  readonly #run: () => Promise<void>;
  readonly #tell: (converged: boolean) => void;
  #hook: "due" | "running" | "done" = "due";
  #hasConverged = false;

  constructor({ run, tell }: { run(): Promise<void>; tell(converged: boolean): void }) {
    this.#run = run;
    this.#tell = tell;
  }

  /** Call this after each pass over the guest's memory. `converged`: little memory is left to copy. */
  passed(converged: boolean): void {
    this.#hasConverged = converged;
    this.#tell(converged && this.#hook === "done");
    if (!converged || this.#hook !== "due") return;
    this.#hook = "running";
    const done = (): void => {
      this.#hook = "done";
      // Report the last pass again now: if the guest is idle, no further pass may follow.
      this.#tell(this.#hasConverged);
    };
    void this.#run().then(done, done);
  }
}
