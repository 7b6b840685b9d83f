/** Lets writes to the same bytes land in the order of their calls, although they wait for threads. Others overlap. */

type Write = { offset: number; end: number; done: Promise<void> };

export class WriteOrder {
  readonly #writes = new Set<Write>();

  get isIdle(): boolean {
    return this.#writes.size === 0;
  }

  /** Resolves when the present writes to the range have ended, even if they failed. Undefined if there are none. */
  after(offset: number, length: number): Promise<unknown> | undefined {
    let earlier: Promise<void>[] | undefined;
    for (const write of this.#writes)
      if (write.offset < offset + length && offset < write.end) (earlier ??= []).push(write.done);
    return earlier && Promise.allSettled(earlier);
  }

  /** Resolves when all present writes have ended. */
  all(): Promise<unknown> {
    return Promise.allSettled([...this.#writes].map(({ done }) => done));
  }

  /** Calls `issue` after the present writes to the range; at once if there are none. */
  run(offset: number, length: number, issue: () => Promise<void>): Promise<void> {
    const landed = this.after(offset, length)?.then(issue) ?? issue();
    const write: Write = {
      offset,
      end: offset + length,
      done: landed.finally(() => this.#writes.delete(write)),
    };
    this.#writes.add(write);
    return write.done;
  }
}
