/** Runs pieces of work one after the other, in the order of the calls. */
export class SerialQueue {
  #last: Promise<unknown> = Promise.resolve();

  /**
   * Runs `work` after all work that is already in the queue, and returns its result. If the signal fires, rejects at
   * once, so that a caller need not wait behind other work that hangs. `work` then still runs when its turn comes, so
   * it must check the signal itself.
   */
  run<T>(work: () => Promise<T>, signal?: AbortSignal): Promise<T> {
    const done = this.#last.then(work);
    this.#last = done.catch(() => undefined);
    return untilAborted(done, signal);
  }

  /** Resolves when everything that was queued until now is done. */
  idle(): Promise<void> {
    return this.#last.then(() => undefined);
  }
}

/** One lock per key. Idle keys take no memory. */
export class KeyedLock {
  readonly #queues = new Map<string, { queue: SerialQueue; waiting: number }>();

  /** Runs `work` after all earlier work with the same key. */
  async run<T>(key: string, work: () => Promise<T>): Promise<T> {
    const entry = this.#queues.get(key) ?? { queue: new SerialQueue(), waiting: 0 };
    this.#queues.set(key, entry);
    entry.waiting += 1;
    try {
      return await entry.queue.run(work);
    } finally {
      entry.waiting -= 1;
      if (entry.waiting === 0) this.#queues.delete(key);
    }
  }
}

/** Runs pieces of work concurrently, at most `atOnce` of them at a time, in the order of the calls. */
export class Semaphore {
  readonly #waiting: (() => void)[] = [];
  #free: number;

  constructor(atOnce: number) {
    this.#free = atOnce;
  }

  /** True if further work would have to wait. */
  get isFull(): boolean {
    return this.#free === 0;
  }

  async run<T>(work: () => Promise<T>): Promise<T> {
    if (this.#free > 0) this.#free -= 1;
    else await new Promise<void>((begin) => this.#waiting.push(begin));
    try {
      return await work();
    } finally {
      const next = this.#waiting.shift();
      if (next === undefined) this.#free += 1;
      else next();
    }
  }
}

/** Resolves like the promise, or rejects with the signal's reason as soon as the signal fires. */
export function untilAborted<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (signal === undefined) return promise;
  return new Promise((resolve, reject) => {
    const onAbort = (): void => reject(signal.reason);
    if (signal.aborted) onAbort();
    signal.addEventListener("abort", onAbort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", onAbort));
  });
}

/** Waits for all operations to settle, and only then throws the first failure. */
export async function allDone(operations: readonly Promise<unknown>[]): Promise<void> {
  const results = await Promise.allSettled(operations);
  for (const result of results) if (result.status === "rejected") throw result.reason;
}
