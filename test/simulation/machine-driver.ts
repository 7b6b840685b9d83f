/**
 * Runs a state machine: handles one event at a time and performs its effects in order, each after the previous one
 * has completed. An effect that takes long only starts the work, and a later event reports the result. Only
 * `persist`, which writes a record, is awaited. The process may die between any two effects.
 */
import type { Process } from "./process.ts";

export type MachineDeps<State, Event, Effect> = {
  process: Process;
  step: (state: State, event: Event) => readonly [State, readonly Effect[]];
  perform: (effect: Effect) => void | Promise<void>;
  changed: (before: State, event: Event, after: State) => void;
  /** Called when an effect threw an error. Returns the event to give to the state machine, if any. */
  failed: (error: unknown, state: State) => Event | undefined;
  /** Called when the state machine itself threw an error. Honest peers never cause that, so it is a bug. */
  broken: (error: unknown) => void;
};

export class MachineDriver<State, Event, Effect> {
  readonly #deps: MachineDeps<State, Event, Effect>;
  readonly #queue: { event: Event; taken?: (() => void) | undefined }[] = [];
  #running = false;
  state: State;

  constructor(initial: State, deps: MachineDeps<State, Event, Effect>) {
    this.state = initial;
    this.#deps = deps;
  }

  /**
   * Gives an event to the state machine. `taken` is called when the machine handles the event, before any effect of
   * it.
   */
  post(event: Event, taken?: () => void): void {
    this.#queue.push({ event, taken });
    if (!this.#running) void this.#run();
  }

  /** Performs the effects of a state that was not made by `step`: after a start, or a restore from the journal. */
  async begin(effects: readonly Effect[]): Promise<void> {
    this.#running = true;
    await this.#perform(effects);
    void this.#run();
  }

  async #run(): Promise<void> {
    const { process } = this.#deps;
    this.#running = true;
    // Start in a later turn, so that an effect that answers at once does not overtake the following effects.
    await null;
    for (let next = this.#queue.shift(); next !== undefined && process.alive; next = this.#queue.shift()) {
      const { event, taken } = next;
      const before = this.state;
      taken?.();
      let effects: readonly Effect[];
      try {
        [this.state, effects] = this.#deps.step(before, event);
      } catch (error) {
        return this.#deps.broken(error);
      }
      this.#deps.changed(before, event, this.state);
      await this.#perform(effects);
    }
    this.#running = false;
  }

  async #perform(effects: readonly Effect[]): Promise<void> {
    for (const effect of effects) {
      if (!this.#deps.process.point("effect")) return;
      try {
        const done = this.#deps.perform(effect);
        if (done !== undefined) await done;
      } catch (error) {
        const answer = this.#deps.failed(error, this.state);
        if (answer !== undefined) this.#queue.unshift({ event: answer });
        return;
      }
    }
  }
}
