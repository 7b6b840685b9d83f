/**
 * Compares the states that `points` lists with those after the last step. No step may delete a state that exists nowhere
 * else: a state goes only by age, by a typed `--keep`, or by a typed deletion such as `purge`.
 */

import type { Protection } from "../../../node/contract/api.ts";
import { isSame } from "./contents.ts";
import { eventually, type FaultKind } from "./fault.ts";
import { type History, includes, type State } from "./history.ts";
import { optionOf, type Step, verbOf } from "./steps.ts";

type KeptPoint = NonNullable<Protection["kept"]>[number];
export type Listed = Pick<
  KeptPoint,
  "name" | "at" | "ownEndUntil" | "laterStateUntil" | "setAsideUntil" | "isChanged"
>;
/** The states of each host that is up. */
export type Lists = ReadonlyMap<string, readonly Listed[]>;

/** A host may list nothing for a moment, while it sets its points aside. */
const PATIENCE_MS = 5000;

export class ListedStates {
  readonly #history: History;
  /** A host that is down keeps its last list. */
  readonly #lists = new Map<string, readonly Listed[]>();
  /** How many points the operator wants on each host, and the least that he has wanted since the last step. */
  readonly #keeps = new Map<string, { now: number; least: number }>();
  /** The hosts to which the VM has come since the last step. */
  readonly #arrivals = new Set<string>();
  readonly #failedArrivals = new Set<string>();
  /** The hosts whose schedule has gone to another host when the VM moved. A new one for them has the default terms. */
  readonly #relieved = new Set<string>();
  /** By host: the disks with which it has taken the VM over since the last step. */
  readonly #adoptions = new Map<string, State>();

  constructor(history: History) {
    this.#history = history;
  }

  /** Notes a command about the VM that has worked. */
  typed(step: Step): void {
    const { host, words } = step;
    const [on, keep] = [optionOf(step, "--on"), optionOf(step, "--keep")];
    if (verbOf(step) === "sojourn purge" || words.includes("--purge")) this.giveUp(host);
    if (words.includes("--drop-points")) this.giveUp(optionOf(step, "--to") ?? words[3]!);
    if (on === undefined) return;
    const isNew = verbOf(step) === "sojourn protect" && this.#relieved.delete(on);
    if (keep !== undefined || isNew) this.#want(on, Number(keep ?? 1));
  }

  /** Notes a command that has failed. A migration has written to the old copy on its destination, unless that is a replica. */
  failed(step: Step): void {
    if (verbOf(step) === "sojourn migrate") this.#failedArrivals.add(step.words[3]!);
  }

  /** Notes that the operator or an accident has taken this host's states. */
  giveUp(host: string): void {
    this.#lists.delete(host);
  }

  /** Notes that a new machine has this host's name. It has none of the former one's terms. */
  replaced(host: string): void {
    this.#keeps.delete(host);
  }

  /** Notes that the VM has come to this host, or has got its settings from a copy. Its schedules may be others now. */
  arrivedAt(host: string): void {
    this.#arrivals.add(host);
  }

  /** Notes that this host has taken the VM over, and has booted it from these disks. */
  adopted(host: string, state: State): void {
    this.#adoptions.set(host, state);
  }

  /** Names a state that has gone without a reason; undefined if there is none. `schedules`: as the VM's host shows them. */
  lossIn(lists: Lists, schedules: readonly Schedule[]): string | undefined {
    const left = [...new Map([...this.#lists, ...lists]).values()].flat();
    for (const [host, now] of lists) {
      const before = this.#lists.get(host) ?? [];
      const lost = before.find(
        (state) =>
          !this.#isAmong(state, left) &&
          !this.#hasAged(state, { host, now, schedules }) &&
          !(state === before[0] && this.#isContinued(state, host)) &&
          !this.#isOverwrittenCopy(state, { host, schedules }),
      );
      if (lost === undefined) continue;
      const lists = `it listed ${namesOf(before)}, and lists ${namesOf(now)} now`;
      return `${host} has deleted the only copy of ${namesOf([lost])}, with --keep ${this.#keeps.get(host)?.now ?? 1}: ${lists}`;
    }
    return undefined;
  }

  /** Ends a step. */
  accept(lists: Lists, schedules: readonly Schedule[]): void {
    for (const [host, list] of lists) this.#lists.set(host, list);
    if (this.#arrivals.size > 0) for (const { hostName, keep = 1 } of schedules) this.#want(hostName, keep);
    for (const host of this.#arrivals) this.#relieved.add(host);
    for (const { hostName } of schedules) this.#relieved.delete(hostName);
    for (const [host, keep] of this.#keeps) if (lists.has(host)) keep.least = keep.now;
    this.#arrivals.clear();
    this.#failedArrivals.clear();
    this.#adoptions.clear();
  }

  #want(host: string, now: number): void {
    this.#keeps.set(host, { now, least: Math.min(now, this.#keeps.get(host)?.least ?? 1) });
  }

  /** Whether the VM or one of these points has the same disks. */
  #isAmong({ at }: Listed, points: readonly Listed[]): boolean {
    const others = [this.#history.present, ...points.flatMap((point) => this.#history.at(point.at))];
    return this.#history
      .at(at)
      .some(({ contents }) => others.some((each) => isSame(each.contents, contents)));
  }

  /** Whether as many newer states as the operator wants have taken its place. No week lasts as long as a last state. */
  #hasAged(
    state: Listed,
    { host, now, schedules }: { host: string; now: readonly Listed[]; schedules: readonly Schedule[] },
  ): boolean {
    if (state.ownEndUntil !== undefined || state.laterStateUntil !== undefined) return false;
    const isSetAside = state.setAsideUntil !== undefined;
    const newer = now.filter(({ at, setAsideUntil }) => at > state.at && (!isSetAside || setAsideUntil));
    // When the VM moves, a host may stand in for another one, with that one's schedule.
    const standIns = this.#arrivals.size > 0 && [...this.#arrivals].at(-1) !== host ? schedules : [];
    const keep = Math.min(this.#keeps.get(host)?.least ?? 1, ...standIns.map(({ keep = 1 }) => keep));
    return newer.length + Number(this.#arrivals.has(host) && !isSetAside) >= keep;
  }

  #isOverwrittenCopy(
    state: Listed,
    { host, schedules }: { host: string; schedules: readonly Schedule[] },
  ): boolean {
    const isOldCopy = state.name.endsWith(".end") && kindOf(state) === undefined && !state.setAsideUntil;
    return (
      isOldCopy && this.#failedArrivals.has(host) && schedules.every(({ hostName }) => hostName !== host)
    );
  }

  /**
   * Whether the VM has come to the host, has taken this point's files, and has all its writes. A last or later state may
   * only go if the VM was booted from that very state.
   */
  #isContinued(state: Listed, host: string): boolean {
    if (!this.#arrivals.has(host) || state.setAsideUntil !== undefined) return false;
    const isOrdinary = kindOf(state) === undefined;
    return this.#history
      .at(state.at)
      .some(
        (each) => includes(this.#history.present, each) && (isOrdinary || each === this.#adoptions.get(host)),
      );
  }
}

type Schedule = Pick<Protection, "hostName" | "keep">;

/** What both kinds of week have. */
type Viewer = {
  model: { listed: ListedStates; up: readonly string[] };
  keptOn(host: string): Promise<readonly Listed[]>;
  expect(isTrue: boolean, kind: FaultKind, message: string): void;
};

/** The check of every step. */
export async function checkListedStates(operator: Viewer, schedules: readonly Schedule[]): Promise<void> {
  const { listed, up } = operator.model;
  await eventually(async () => {
    const lists = new Map<string, readonly Listed[]>();
    for (const host of up) lists.set(host, await operator.keptOn(host));
    const loss = listed.lossIn(lists, schedules);
    operator.expect(loss === undefined, "state-deleted", loss ?? "");
    listed.accept(lists, schedules);
  }, PATIENCE_MS);
}

export function kindOf({ ownEndUntil, laterStateUntil, setAsideUntil }: Listed): string | undefined {
  return setAsideUntil
    ? "set aside"
    : laterStateUntil
      ? "later state"
      : ownEndUntil
        ? "last state"
        : undefined;
}

function namesOf(states: readonly Listed[]): string {
  const names = states.map((state) => (kindOf(state) ? `${state.name} (${kindOf(state)})` : state.name));
  return names.join(", ") || "nothing";
}
