/** What the guest wrote when: every state of the VM's disks, and the times at which it was the VM's. */

import { type Contents, differenceOf, isSame } from "./contents.ts";
import { Fault } from "./fault.ts";

/** `parent` is the state before the last write. After an adoption or a restore, a state has several children. */
export type State = { number: number; contents: Contents; parent: State | undefined };

/** Spans overlap, because a write takes effect at some time between its request and its answer. */
type Span = { state: State; fromMs: number; untilMs: number };

/** A daemon reads its clock shortly before or after it takes a snapshot. */
const CLOCK_SLACK_MS = 250;

export class History {
  readonly #states: State[];
  readonly #spans: Span[];

  /** `contents`: the disks before the first write. */
  constructor(contents: Contents = new Map()) {
    this.#states = [{ number: 0, contents, parent: undefined }];
    this.#spans = [{ state: this.#states[0]!, fromMs: 0, untilMs: Infinity }];
  }

  get present(): State {
    return this.#spans.at(-1)!.state;
  }

  /** Notes a write that was requested at `sinceMs`, and has just been answered. */
  wrote(contents: Contents, sinceMs: number): void {
    const state = { number: this.#states.length, contents, parent: this.present };
    this.#states.push(state);
    this.continueFrom(state, sinceMs);
  }

  /** Notes that the VM's disks have become `state`, at some time between `sinceMs` and now. */
  continueFrom(state: State, sinceMs: number): void {
    this.#spans.at(-1)!.untilMs = Date.now();
    this.#spans.push({ state, fromMs: sinceMs, untilMs: Infinity });
  }

  /** Returns the states that the disks may have had at this time, the oldest first. */
  at(time: string): State[] {
    const ms = Date.parse(time);
    const covers = ({ fromMs, untilMs }: Span): boolean =>
      fromMs - CLOCK_SLACK_MS <= ms && ms <= untilMs + CLOCK_SLACK_MS;
    return this.#spans.filter(covers).map(({ state }) => state);
  }

  /**
   * Returns the states that a replica's point of this time may have, if its files are in the state `files`. The files can
   * be ahead of the point: a failed migration leaves its blocks there, and the host undoes them before any use.
   */
  ofPoint(time: string, files: State | undefined): State[] {
    const named = this.at(time);
    if (files === undefined || !named.includes(files)) return named;
    return named.filter((state) => includes(files, state));
  }

  /** Returns the newest state with these contents; undefined if the disks never had them. */
  find(contents: Contents): State | undefined {
    return this.#states.findLast((state) => isSame(contents, state.contents));
  }

  /** Returns the candidate that has these contents. Throws if none has; `what` names the contents then. */
  expect(what: string, contents: Contents, candidates: readonly State[]): State {
    const state = candidates.findLast((each) => isSame(contents, each.contents));
    if (state !== undefined) return state;
    const wanted = candidates.length > 0 ? candidates : [this.present];
    const differences = wanted.map(
      (each) => `unlike those after write ${each.number}, ${differenceOf(contents, each.contents)}`,
    );
    const found = this.find(contents);
    const is =
      found === undefined ? "a state that the disks never had" : `the disks after write ${found.number}`;
    throw new Fault("wrong-contents", `${what} has ${is}: ${differences.join("; ")}`);
  }
}

/** Whether `state` has all writes of `earlier`. */
export function includes(state: State, earlier: State): boolean {
  for (let each: State | undefined = state; each !== undefined; each = each.parent)
    if (each === earlier) return true;
  return isSame(state.contents, earlier.contents);
}
