/** Knows which states `backup --keep` promises, and which one `restore --point` means. Shares no code with the product. */

import type { State } from "./history.ts";

export type Dated = { point: string; at: string };

/** What the week has last seen in a backup folder. */
export type Kept = {
  /** The rules that may hold. There are several from a typed `--keep` until the next good backup. */
  rules: readonly string[];
  /** In the folder's order, so the images' state is the last one. */
  states: readonly (Dated & { state: State })[];
  /** The text of `backup.json` when the states were read. */
  listText: string;
};

export const NOTHING_KEPT: Kept = { rules: ["1"], states: [], listText: "" };
/** The rules that a week draws. A week is too short for any unit but days. */
export const KEEP_RULES: readonly string[] = ["1", "2", "3", "5", "2,7d"];

export function withRule(kept: Kept, rule: string | undefined): Kept {
  return rule === undefined ? kept : { ...kept, rules: [...kept.rules, rule] };
}

/** Returns a text such as `2027-01-05T02:00:03`. */
export function localTimeOf(at: string): string {
  return new Date(at).toLocaleString("sv-SE").replace(" ", "T");
}

/** Returns the times that the rule keeps, oldest first. */
export function promisedBy(rule: string, times: readonly string[]): string[] {
  const sorted = [...new Set(times)].toSorted();
  const promised = rule.split(",").flatMap((part) => {
    const count = Number.parseInt(part, 10);
    const periodOf = (at: string): string => (part.endsWith("d") ? localTimeOf(at).slice(0, 10) : at);
    const lasts = [...new Map(sorted.map((at) => [periodOf(at), at])).values()];
    return lasts.length < count ? [sorted[0], ...lasts] : lasts.slice(-count);
  });
  return sorted.filter((at) => promised.includes(at));
}

/** Returns the time of a state that every possible rule keeps, and that the folder no longer has. */
export function lostOf({ rules, states }: Kept, listed: readonly Dated[]): string | undefined {
  const times = [...states, ...listed].map(({ at }) => at);
  const isPromised = (at: string): boolean => rules.every((rule) => promisedBy(rule, times).includes(at));
  return times.find((at) => isPromised(at) && !listed.some((each) => each.at === at));
}

/** Returns the possible rules that keep all older states of the list. */
export function rulesOf({ rules }: Kept, listed: readonly Dated[]): string[] {
  const times = listed.map(({ at }) => at);
  return rules.filter((rule) => times.slice(0, -1).every((at) => promisedBy(rule, times).includes(at)));
}

/**
 * Spells `@1`, `@1:time` or `@1:day` as the name, the local time or the date of the second newest state. Any other word
 * stays as it is.
 */
export function spelled(word: string, states: readonly Dated[]): string {
  const [, age, form] = /^@(\d+)(?::(time|day))?$/.exec(word) ?? [];
  const state = states.at(-1 - Number(age)) ?? states[0];
  if (age === undefined || state === undefined) return word;
  return form === undefined ? state.point : localTimeOf(state.at).slice(0, form === "day" ? 10 : undefined);
}

/** A time or a date means its last state. A name that several states have means none. */
export function meantBy<S extends Dated>(word: string, states: readonly S[]): S | undefined {
  const named = states.filter(({ point }) => point === word);
  if (named.length > 0) return named.length === 1 ? named[0] : undefined;
  const dated = states.filter(({ at }) => word.includes("-") && localTimeOf(at).startsWith(word));
  return dated.toSorted((a, b) => a.at.localeCompare(b.at)).at(-1);
}
