/**
 * The guard's real state machine, for a model in which time goes in ticks. States and messages get numbers, and each step is
 * computed once. The time is always `NOW`: a tick makes all stored times older instead.
 */

import type { Times } from "../../../protocol/failover/claim.ts";
import type * as guard from "../../../protocol/failover/guard.ts";
import { isConfirmed } from "../../../protocol/failover/owner.ts";
import type { Answer, Facts, GuardState, Request } from "../../../protocol/failover/state.ts";

export type Machine = typeof guard;

export const NOW = 100;
/** A tick is about 8 s. The fuse is always a whole tick late, so a voter's promise is just long enough. */
export const MODEL_TIMES: Times = { renewMs: 1, suspendMs: 2, endMs: 2, promiseMs: 3, turnMs: 0, graceMs: 0 };
/** No rule tells earlier times apart. */
const LONG_AGO = NOW - 3;

/** Gives equal values equal numbers, from 1 on. */
export class Numbers<T> {
  readonly #numbers = new Map<string, number>();
  readonly #values: T[] = [];

  of(value: T): number {
    const key = JSON.stringify(value, sorted);
    let number = this.#numbers.get(key);
    if (number === undefined) this.#numbers.set(key, (number = this.#values.push(value)));
    return number;
  }

  get(number: number): T {
    return this.#values[number - 1]!;
  }
}

function sorted(_key: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
  return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
}

/** `request`: the last one that the step has sent to other hosts; 0 if none. */
export type Stepped = { state: number; request: number; answer: number };

export class Hosts {
  readonly machine: Machine;
  readonly states = new Numbers<GuardState>();
  readonly requests = new Numbers<Request>();
  readonly answers = new Numbers<Answer>();
  readonly #steps = new Map<string, Stepped>();
  readonly #settled = new Map<number, number>();
  readonly #due = new Map<number, number>();
  readonly #olderRequests = new Map<number, number>();

  constructor(machine: Machine) {
    this.machine = machine;
  }

  /** `key` has to tell all events and facts apart. A host answers its own requests at once. */
  step(from: number, key: string, input: () => { event: guard.GuardEvent; facts: Facts }): Stepped {
    const known = this.#steps.get(`${from} ${key}`);
    if (known !== undefined) return known;
    const { event, facts } = input();
    let state = this.states.get(from);
    let request = 0;
    const take = (next: guard.GuardEvent): Answer | undefined => {
      const step = this.machine.step(state, next, { nowMs: NOW, chance: 0, facts });
      ({ state } = step);
      const [first] = step.sends;
      if (first !== undefined) request = this.requests.of(first.request);
      for (const { to, request: own } of step.sends) {
        if (to !== state.self) continue;
        const answer = take({ type: "asked", from: to, request: own })!;
        take({ type: "answered", from: to, request: own, answer });
      }
      return step.answer;
    };
    const answer = take(event);
    const stepped = { state: this.states.of(state), request, answer: answer ? this.answers.of(answer) : 0 };
    this.#steps.set(`${from} ${key}`, stepped);
    return stepped;
  }

  /**
   * Returns the state between two moves, `ticks` later. Leaves out what only makes a host wait, because the model lets it act
   * at any time, and what no later step can depend on.
   */
  settled(number: number, ticks: 0 | 1): number {
    return remembered(this.#settled, 2 * number + ticks, () => {
      const state = this.states.get(number);
      const older = (ms: number, least = LONG_AGO): number => Math.max(least, ms - ticks);
      const { record, round, leaseFromMs = LONG_AGO, pausedAtMs = LONG_AGO } = state;
      const isOpen = round?.request.type === "stand" && older(round.request.sentAtMs) > LONG_AGO;
      const isLeased = older(leaseFromMs) > NOW - MODEL_TIMES.suspendMs;
      const isKnown = this.machine.isGuarded(state) && isConfirmed(state);
      const grants = (record?.claim.guard.voters ?? []).flatMap((voter) => {
        const ms = state.grants[voter] ?? (isKnown ? LONG_AGO : undefined);
        if (ms === undefined) return [];
        return [[voter, ms > leaseFromMs && older(ms) > NOW - MODEL_TIMES.suspendMs ? older(ms) : LONG_AGO]];
      });
      return this.states.of({
        ...state,
        quietUntilMs: NOW,
        askedAtMs: NOW,
        reachedSinceMs: undefined,
        grants: Object.fromEntries(grants),
        startedAtMs: record === undefined || record.isBlank ? older(state.startedAtMs) : LONG_AGO,
        boundUntilMs: older(state.boundUntilMs, NOW),
        leaseFromMs: isLeased ? older(leaseFromMs) : undefined,
        pausedAtMs: older(pausedAtMs) > LONG_AGO ? older(pausedAtMs) : undefined,
        round: isOpen
          ? { ...round, request: { ...round.request, sentAtMs: older(round.request.sentAtMs) } }
          : undefined,
      });
    });
  }

  /** Returns the state in which the next ask is due. */
  due(number: number): number {
    return remembered(this.#due, number, () =>
      this.states.of({ ...this.states.get(number), askedAtMs: undefined }),
    );
  }

  olderRequest(number: number): number {
    if (number === 0) return 0;
    return remembered(this.#olderRequests, number, () => {
      const request = this.requests.get(number);
      return this.requests.of({ ...request, sentAtMs: Math.max(LONG_AGO, request.sentAtMs - 1) });
    });
  }
}

function remembered(known: Map<number, number>, key: number, compute: () => number): number {
  if (!known.has(key)) known.set(key, compute());
  return known.get(key)!;
}
