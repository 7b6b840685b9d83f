/** Explores the guard's real state machine in the scenarios that take a second or two. `npm run model:failover` has all. */

import { expect, it } from "vitest";
import * as machine from "../../../protocol/failover/guard.ts";
import { explore } from "./explore.ts";
import { load, MUTANTS } from "./mutants.ts";
import { SCENARIOS } from "./scenarios.ts";

const STATES_MAX = 300_000;
const { election, restart, copies, end, adoption, change, loss, pause } = SCENARIOS;

it.each([
  election,
  restart,
  copies,
  end,
  adoption,
  change,
  loss,
  pause,
  { ...SCENARIOS.handover, termMax: 1 },
])("the domain never runs twice, and never from a copy that was left behind: $name", (scenario) => {
  const { violation, isComplete, generations } = explore(machine, scenario, STATES_MAX);
  expect({ violation, isComplete }).toEqual({ violation: undefined, isComplete: true });
  // Another host has got the domain in some state.
  expect(generations.length).toBeGreaterThan(1);
});

it("the model finds a voter that answers before its promise is synced", () => {
  expect(explore(machine, { ...restart, isUnsynced: true }, STATES_MAX).violation).toBeDefined();
});

it.each(MUTANTS)("the model finds a violation without this rule: $rule", async (mutant) => {
  expect(explore(await load(mutant), mutant.scenario, STATES_MAX).violation).toBeDefined();
});
