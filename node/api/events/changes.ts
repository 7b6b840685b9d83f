/**
 * Knows that something has changed on this host or on another, without knowing what: a command has ended, or a record
 * was written. While a page is open, this host keeps one `changes` request open at each other host.
 */

import { randomUUID } from "node:crypto";
import { setTimeout as pause } from "node:timers/promises";
import { backOffMs } from "../../../protocol/back-off.ts";
import { untilAborted } from "../../../storage/queues.ts";

export type ChangesDeps = {
  /** The ids of the other hosts that are alive. */
  others(): readonly string[];
  /** Calls `next` on another host. */
  ask(host: string, after: string | undefined, timeoutMs: number): Promise<string>;
};

/** `host`: the other host on which something has changed; undefined for this one, and for a late report. */
type Listener = (host: string | undefined) => void;

/** A request is answered after this time, even if nothing has changed. */
const HOLD_MS = 20_000;
const ANSWER_MS = HOLD_MS + 5_000;
/** The pause between two requests to one host. It grows while they fail, as they always do for a host of 0.6.0. */
const REST = { firstMs: 400, maxMs: 10_000 };
/** In a larger cluster, no host is asked: something changes there all the time. */
const FOLLOWED_MAX = 16;

export class Changes {
  readonly #life = randomUUID();
  #count = 0;
  #next: PromiseWithResolvers<void> | undefined;
  readonly #listeners = new Set<Listener>();

  /** Notes a change on this host. */
  note(): void {
    this.#count += 1;
    this.#next?.resolve();
    this.#next = undefined;
    this.#tell(undefined);
  }

  /** Notes that another host's report has come too late for the answer that needed it. Other hosts are not told. */
  noteLateReport(): void {
    this.#tell(undefined);
  }

  /** Returns a function that removes the listener. */
  onChange(listener: Listener): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Returns a mark of this host's present state. If that is `after`, waits for a change first. */
  async next(after: string | undefined): Promise<string> {
    if (after === this.#mark()) {
      this.#next ??= Promise.withResolvers();
      // The time limit is no error: the caller gets its own mark back, and asks again.
      await untilAborted(this.#next.promise, AbortSignal.timeout(HOLD_MS)).catch(() => undefined);
    }
    return this.#mark();
  }

  /** Tells the listeners of other hosts' changes too, until `signal` is aborted. */
  followOthers({ others, ask }: ChangesDeps, signal: AbortSignal): void {
    const followed = new Set<string>();
    const wanted = (): readonly string[] => (others().length > FOLLOWED_MAX ? [] : others());
    const follow = async (host: string): Promise<void> => {
      let mark: string | undefined;
      let failures = 0;
      while (!signal.aborted && wanted().includes(host)) {
        // After a failure, the host is asked again.
        const present = await ask(host, mark, ANSWER_MS).catch(() => undefined);
        failures = present === undefined ? failures + 1 : 0;
        if (present !== undefined && present !== mark && !signal.aborted) this.#tell(host);
        mark = present ?? mark;
        await pause(backOffMs(failures, REST), undefined, { ref: false });
      }
      followed.delete(host);
    };
    const followNew = (): void => {
      for (const host of wanted().filter((each) => !followed.has(each))) {
        followed.add(host);
        void follow(host);
      }
    };
    followNew();
    const timer = setInterval(followNew, REST.firstMs).unref();
    signal.addEventListener("abort", () => clearInterval(timer), { once: true });
  }

  #mark(): string {
    return `${this.#life}-${this.#count}`;
  }

  #tell(host: string | undefined): void {
    for (const listener of this.#listeners) listener(host);
  }
}
