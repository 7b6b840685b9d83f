/**
 * One state of the model: the hosts' guards, and what the model puts in place of their journals, fuses and network. A guest
 * counts as running whenever its host's journal has the domain and its fuse would let it run.
 */

import { partiesOf } from "../../../protocol/failover/claim.ts";
import type { GuardEvent } from "../../../protocol/failover/guard.ts";
import type { Facts, GuardState } from "../../../protocol/failover/state.ts";
import { type Hosts, NOW } from "./hosts.ts";

export const NAMES = ["alpha", "beta", "gamma", "delta", "epsilon"] as const;
export const NOBODY = 9;

/** A host's fields. `REQUEST` is its last ask or call for votes, which may reach any host within this tick, any number of times. */
export const [STATE, REQUEST, OWNER, GENERATION, COPY, IN_LINE, FUSE, INVITED, HOST_SIZE] = [
  0, 1, 2, 3, 4, 5, 6, 7, 8,
];
/** What may still go wrong, or be ordered. */
export const BUDGETS = [
  "restarts",
  "losses",
  "delays",
  "handovers",
  "changes",
  "ends",
  "adoptions",
  "points",
  "pauses",
] as const;
export type Budget = (typeof BUDGETS)[number];
/**
 * `TOP`: the highest generation that has run. `MOVE`: 0, or 1 while beta is to get the domain, 2 once it is handed over,
 * and 3 if alpha has adopted it since.
 * `PAUSE`: 1 while alpha wants to pause the failover.
 * `LATE_…`: a delayed request, or its delayed answer.
 */
export const [TOP, MOVE, PAUSE, LATE_FROM, LATE_TO, LATE_REQUEST, LATE_ANSWER, LEFT] = [
  0, 1, 2, 3, 4, 5, 6, 7,
];
const FIRST_HOST = LEFT + BUDGETS.length;

export type Scenario = {
  name: string;
  hosts: number;
  voters: readonly number[];
  /** The voters after a change. */
  nextVoters?: readonly number[];
  /** The hosts that have the domain or a copy; the first one runs it. */
  holders: readonly number[];
  /** Hosts that get each request together, to keep five voters within reach. */
  together?: readonly (readonly number[])[];
  termMax: number;
  budgets: Partial<Record<Budget, number>>;
  /** A restarted daemon has forgotten its last promise, as if that had not been synced. */
  isUnsynced?: boolean;
};

export type Context = { hosts: Hosts; scenario: Scenario };

export class World {
  readonly context: Context;
  readonly values: number[];
  /** The first rule that a step has broken. */
  violation: string | undefined;

  constructor(context: Context, values?: number[]) {
    this.context = context;
    this.values = values ?? new Array<number>(FIRST_HOST + context.scenario.hosts * HOST_SIZE).fill(0);
  }

  get(host: number, field: number): number {
    return this.values[FIRST_HOST + host * HOST_SIZE + field]!;
  }

  set(host: number, field: number, value: number): void {
    this.values[FIRST_HOST + host * HOST_SIZE + field] = value;
  }

  has(budget: Budget): boolean {
    return this.values[LEFT + BUDGETS.indexOf(budget)]! > 0;
  }

  spend(budget: Budget): void {
    this.values[LEFT + BUDGETS.indexOf(budget)]!--;
  }

  state(host: number): GuardState {
    return this.context.hosts.states.get(this.get(host, STATE));
  }

  owns(host: number): boolean {
    return this.get(host, OWNER) === host;
  }

  isLeaving(host: number): boolean {
    return host === 0 && (this.values[MOVE] === 1 || this.values[MOVE] === 2);
  }

  wantsPause(host: number): boolean {
    return host === 0 && this.values[PAUSE] === 1;
  }

  runs(host: number): boolean {
    if (!this.owns(host)) return false;
    if (this.get(host, FUSE) > 0) return true;
    const { machine } = this.context.hosts;
    const state = this.state(host);
    return (
      machine.isGuarded(state) &&
      state.record.claim.wish === "ended" &&
      machine.isOver(state, this.facts(host))
    );
  }

  facts(host: number): Facts {
    const [generation, copy, invited] = [
      this.get(host, GENERATION),
      this.get(host, COPY),
      this.get(host, INVITED),
    ];
    return {
      journal: generation === 0 ? undefined : { owner: NAMES[this.get(host, OWNER)] ?? "nobody", generation },
      copies: this.context.scenario.holders.filter((other) => other !== host).map((other) => NAMES[other]!),
      movingTo: this.isLeaving(host) ? NAMES[1] : undefined,
      copy: copy === 0 || this.owns(host) ? undefined : copy,
      invited: invited === 0 ? undefined : { born: invited >> 4, number: invited & 15 },
      isStopped: false,
      wantsPause: this.wantsPause(host),
      isFit: true,
    };
  }

  /** Gives the host's machine an event, and its fuse the lease. Returns the request and the answer that leave the host. */
  take(host: number, key: string, event: () => GuardEvent): { request: number; answer: number } {
    const { hosts } = this.context;
    const facts =
      ((this.get(host, OWNER) * 32 + this.get(host, GENERATION)) * 32 + this.get(host, COPY)) * 512 +
      this.get(host, INVITED);
    const input = () => ({ event: event(), facts: this.facts(host) });
    const { state, request, answer } = hosts.step(
      this.get(host, STATE),
      `${key} ${facts} ${this.isLeaving(host)} ${this.wantsPause(host)}`,
      input,
    );
    this.set(host, STATE, state);
    if (request !== 0 && hosts.requests.get(request).type !== "poll") this.set(host, REQUEST, request);
    const lease = hosts.machine.leaseOf(this.state(host));
    if (lease !== undefined && lease.suspendAtMs > NOW) this.set(host, FUSE, lease.endAtMs - NOW + 1);
    return { request, answer };
  }

  /** Returns the answer; 0 if the request is not meant for that host. */
  ask(from: number, to: number, number: number): number {
    const request = this.context.hosts.requests.get(number);
    const meant = request.type === "stand" ? request.claim.guard.voters : partiesOf(request.claim);
    if (from === to || !meant.includes(NAMES[to]!)) return 0;
    return this.take(to, `asked ${from} ${number}`, () => ({ type: "asked", from: NAMES[from]!, request }))
      .answer;
  }

  answer(to: number, { from, request, answer }: { from: number; request: number; answer: number }): void {
    if (answer === 0) return;
    const { requests, answers } = this.context.hosts;
    this.take(to, `answered ${from} ${request} ${answer}`, () => ({
      type: "answered",
      from: NAMES[from]!,
      request: requests.get(request),
      answer: answers.get(answer),
    }));
  }

  exchange(from: number, to: number, request: number): void {
    this.answer(from, { from: to, request, answer: this.ask(from, to, request) });
  }

  /** Ends a move, and checks the rules. */
  settle(): void {
    const { hosts, scenario } = this.context;
    for (let host = 0; host < scenario.hosts; host++)
      this.set(host, STATE, hosts.settled(this.get(host, STATE), 0));
    const running = scenario.holders.filter((host) => this.runs(host));
    if (running.length > 1) this.violation ??= "the domain runs twice";
    for (const host of running) {
      const generation = this.get(host, GENERATION);
      if (generation < this.values[TOP]!) this.violation ??= "an owner that was outvoted runs again";
      if (this.get(host, IN_LINE) === 0) this.violation ??= "it goes on from a copy that was left behind";
      this.values[TOP] = generation;
    }
  }
}
