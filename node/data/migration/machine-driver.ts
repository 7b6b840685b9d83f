/**
 * Runs one state machine: takes one event at a time, and performs the event's effects in order. An effect only begins
 * long work, such as sending or freezing, whose result comes back as a later event; only a `persist` is awaited.
 * Decisions about phases belong in `protocol/`.
 */

import { AssertionFailure } from "../../../protocol/errors.ts";

export type MachineDeps<State, Event, Effect> = {
  step(state: State, event: Event): readonly [State, readonly Effect[]];
  perform(effect: Effect): void | Promise<void>;
  /** Called after every step, when its effects have begun. */
  changed(state: State, event: Event): void;
  /** Called when a step or an effect threw. Returns the event that the machine should see, if any. */
  failed(error: unknown, state: State): Event | undefined;
  /** Called when work that `later` began has failed. Returns the event that the machine should see, if any. */
  workFailed(error: unknown): Event | undefined;
};

export class MachineDriver<State, Event, Effect> {
  readonly #deps: MachineDeps<State, Event, Effect>;
  #state: State;
  readonly #queue: Event[] = [];
  #running: Promise<void> | undefined;
  #stopped = false;

  constructor(initial: State, deps: MachineDeps<State, Event, Effect>) {
    this.#state = initial;
    this.#deps = deps;
  }

  get state(): State {
    return this.#state;
  }

  post(event: Event): void {
    if (this.#stopped) return;
    this.#queue.push(event);
    this.#running ??= this.#run();
  }

  /** Begins long work and posts its event when it is done. Ignores a failure if `isWanted` returns false by then. */
  later(work: () => Promise<Event | undefined>, isWanted: () => boolean = () => true): void {
    const post = (event: Event | undefined): void => {
      if (event !== undefined) this.post(event);
    };
    void work().then(post, (error: unknown) => {
      if (isWanted()) post(this.#deps.workFailed(error));
    });
  }

  /**
   * Performs effects that do not come from `step`: those of a new state machine, or of one that was restored from the
   * journal.
   */
  async begin(effects: readonly Effect[]): Promise<void> {
    for (const effect of effects) await this.#deps.perform(effect);
  }

  /** Resolves when the effects of every event posted so far have been performed. */
  async idle(): Promise<void> {
    while (this.#running !== undefined) await this.#running;
  }

  /** Takes no further event. Resolves when the current one is done. */
  async stop(): Promise<void> {
    this.#stopped = true;
    this.#queue.length = 0;
    await this.#running;
  }

  async #run(): Promise<void> {
    // Begin in a later turn of the event loop: an effect that answers at once must not overtake the effects after it.
    await Promise.resolve();
    for (let event = this.#queue.shift(); event !== undefined; event = this.#queue.shift()) {
      const before = this.#state;
      try {
        const [state, effects] = this.#deps.step(before, event);
        this.#state = state;
        for (const effect of effects) {
          const done = this.#deps.perform(effect);
          if (done !== undefined) await done;
        }
        this.#deps.changed(state, event);
      } catch (error) {
        crashIfOurs(error);
        const answer = this.#deps.failed(error, this.#state);
        if (answer !== undefined) this.#queue.unshift(answer);
      }
    }
    this.#running = undefined;
  }
}

/**
 * Ends the process when an invariant of our own is broken: its state cannot be trusted any more. This is safe, because
 * the next process continues from the journal.
 */
export function crashIfOurs(error: unknown): void {
  if (!(error instanceof AssertionFailure)) return;
  process.nextTick(() => {
    throw error;
  });
}
