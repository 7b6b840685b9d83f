/** The lifetime of one backup or test boot. It acquires resources, and releases each exactly once, however it ends. */

import { NodeError } from "../../errors/errors.ts";

export class Reading<Outcome> {
  readonly #undo = new AsyncDisposableStack();
  readonly #opened = Promise.withResolvers<void>();
  readonly #ended = Promise.withResolvers<Outcome>();
  /** Resolves when all resources are released. */
  readonly outcome: Promise<Outcome>;
  #isEnding = false;

  constructor() {
    this.outcome = this.#giveBack();
  }

  get isEnding(): boolean {
    return this.#isEnding;
  }

  /** Throws if `end` was called. Long steps call this to stop early. */
  throwIfEnding(): void {
    if (this.#isEnding) throw new Error("the read of the disks was ended");
  }

  /** Runs `work`, which acquires the resources. If it fails, releases those that it has acquired. */
  async open<T>(work: () => Promise<T>): Promise<T> {
    try {
      return await work();
    } catch (error) {
      await this.#undoAll();
      throw error;
    } finally {
      this.#opened.resolve();
    }
  }

  /** Registers a clean-up function; they run in reverse order at the end. Call this only within `open`. */
  defer(undo: () => Promise<unknown>): void {
    this.#undo.defer(async () => void (await undo()));
  }

  /** Ends the reading; only the first call's outcome counts. Resolves when all resources are released. */
  async end(outcome: Outcome): Promise<void> {
    this.#isEnding = true;
    this.#ended.resolve(outcome);
    await this.outcome;
  }

  async #giveBack(): Promise<Outcome> {
    const [outcome] = await Promise.all([this.#ended.promise, this.#opened.promise]);
    await this.#undoAll();
    return outcome;
  }

  async #undoAll(): Promise<void> {
    // Ignore errors: the next daemon removes what is left.
    await this.#undo.disposeAsync().catch(() => undefined);
  }
}

/** The backups or test boots of a host, by the ids that their callers have chosen. */
export class Readings<R extends Pick<Reading<unknown>, "open" | "isEnding">> {
  readonly #all = new Map<string, { domain: string; reading: R }>();

  /** Opens the reading. It is listed from the beginning, so that it can be ended meanwhile. */
  async add<T>(
    { id, domain }: { id: string; domain: string },
    reading: R,
    open: () => Promise<T>,
  ): Promise<T> {
    if (this.#all.has(id))
      throw new NodeError("USAGE", { reason: `another operation already uses the id ${id}` });
    this.#all.set(id, { domain, reading });
    try {
      return await reading.open(open);
    } catch (error) {
      this.#all.delete(id);
      throw error;
    }
  }

  get(id: string): R | undefined {
    return this.#all.get(id)?.reading;
  }

  delete(id: string): void {
    this.#all.delete(id);
  }

  all(): R[] {
    return [...this.#all.values()].map(({ reading }) => reading);
  }

  /** Returns the ids of the VMs whose readings have not been ended. */
  domains(): string[] {
    return [...this.#all.values()].filter(({ reading }) => !reading.isEnding).map(({ domain }) => domain);
  }
}
