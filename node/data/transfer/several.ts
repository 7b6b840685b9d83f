/** A group of tasks that run at the same time. The first error is thrown to the caller that waits for them next. */
export class Several {
  readonly #open = new Set<Promise<void>>();
  #failure: { error: unknown } | undefined;

  add(work: Promise<void>): void {
    const open: Promise<void> = work
      .catch((error: unknown) => {
        this.#failure ??= { error };
      })
      .finally(() => this.#open.delete(open));
    this.#open.add(open);
  }

  /** Resolves when one more task has ended. */
  async next(): Promise<void> {
    await this.below(Math.max(1, this.#open.size));
  }

  /** Resolves when fewer than `max` tasks are running. */
  async below(max: number): Promise<void> {
    while (this.#failure === undefined && this.#open.size >= max) await Promise.race(this.#open);
    if (this.#failure !== undefined) throw this.#failure.error;
  }
}
