/** Visits every state of the guard's model, breadth first, so that the way to a violation is a shortest one. */

import { Hosts, type Machine } from "./hosts.ts";
import { firstWorld, isWithinBounds, moves } from "./moves.ts";
import { type Scenario, TOP, World } from "./world.ts";

export type Explored = {
  states: number;
  isComplete: boolean;
  /** The generations that have run in some state. */
  generations: number[];
  violation?: { rule: string; trace: string[] };
};

export function explore(machine: Machine, scenario: Scenario, statesMax: number): Explored {
  const context = { hosts: new Hosts(machine), scenario };
  const keyOf = ({ values }: World): string => String.fromCharCode(...values);
  const worldOf = (key: string): World =>
    new World(
      context,
      Array.from(key, (_, at) => key.charCodeAt(at)),
    );
  const keys = [keyOf(firstWorld(context))];
  const seen = new Set(keys);
  const parents = [-1];
  const generations = new Set<number>();
  const successors = (key: string, found: (next: World, label: () => string) => void): void => {
    const world = worldOf(key);
    moves(world, (label, change) => {
      const next = new World(context, world.values.slice());
      change(next);
      next.settle();
      found(next, label);
    });
  };
  const traceTo = (index: number): string[] => {
    if (index === 0) return [];
    const labels: string[] = [];
    successors(
      keys[parents[index]!]!,
      (next, label) => void (keyOf(next) === keys[index] && labels.push(label())),
    );
    return [...traceTo(parents[index]!), labels[0]!];
  };
  let violation: Explored["violation"];
  let at = 0;
  for (; at < keys.length && keys.length < statesMax && violation === undefined; at++) {
    successors(keys[at]!, (next, label) => {
      if (next.violation !== undefined)
        violation ??= { rule: next.violation, trace: [...traceTo(at), label()] };
      const key = keyOf(next);
      if (seen.has(key) || !isWithinBounds(next)) return;
      if (next.values.some((value) => value > 0xffff))
        throw new Error("the model has too many states of one host");
      seen.add(key);
      keys.push(key);
      parents.push(at);
      generations.add(next.values[TOP]!);
    });
  }
  const found = {
    states: keys.length,
    isComplete: at === keys.length,
    generations: [...generations].sort((a, b) => a - b),
  };
  return violation === undefined ? found : { ...found, violation };
}
