/**
 * Finds the world (state of the model) in which a scenario begins. It may be many moves away from the initial one, so
 * that faults that happen after it can be explored.
 */

import { movesOf } from "./moves.ts";
import { WorldNames } from "./names.ts";
import { type Scenario, worldOf } from "./scenarios.ts";
import { type Deps, Draft, type World } from "./state.ts";

/**
 * Returns the world in which the scenario begins, reached by the fewest moves. The faults on the way there do not
 * count: from this world on, all of the scenario's own faults may happen.
 */
export function startOf(scenario: Scenario, parts: Deps): World {
  const { after, faults, faultsMax, plan, name } = scenario;
  if (after === undefined) return worldOf(scenario);
  const start = worldOf({ ...scenario, faults: after.faults, faultsMax: after.faults.length });
  const names = new WorldNames();
  const nameOf = (world: World): string => `${names.nameOf(world, plan.length)} ${world.faultsLeft}`;
  const known = new Set([nameOf(start)]);
  let frontier = [start];
  while (frontier.length > 0) {
    const next: World[] = [];
    for (const world of frontier) {
      if (after.holds(world)) return { ...world, faults, faultsLeft: faultsMax };
      for (const move of movesOf(world, plan)) {
        const draft = new Draft(world, parts);
        if (move.apply(draft) === false) continue;
        const reached = draft.done();
        const key = nameOf(reached);
        if (known.has(key)) continue;
        known.add(key);
        next.push(reached);
      }
    }
    frontier = next;
  }
  throw new Error(`no world of the scenario ${name} is where it should begin`);
}
