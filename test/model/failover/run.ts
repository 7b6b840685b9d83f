/** `npm run model:failover`: explores all scenarios of the guard's model with the real state machine, and then each mutant. */

import * as machine from "../../../protocol/failover/guard.ts";
import { optionsOf } from "../../simulation/command-line.ts";
import { type Explored, explore } from "./explore.ts";
import { load, MUTANTS } from "./mutants.ts";
import { LARGE, SCENARIOS } from "./scenarios.ts";

const USAGE = `usage: npm run model:failover -- [options]
  --only TEXT    the scenarios and mutants whose names contain this; prints the way to each violation
  --large        also scenarios with two kinds of faults
  --mutants      the mutants alone
  --states N     give a scenario up after so many states`;

const { only, large, mutants, states } = optionsOf(USAGE, {
  only: { type: "string" },
  large: { type: "boolean", default: false },
  mutants: { type: "boolean", default: false },
  states: { type: "string", default: "5000000" },
});

function print(name: string, { states: count, isComplete, violation }: Explored, isExpected: boolean): void {
  const found = violation
    ? `${violation.rule}, after ${violation.trace.length} steps`
    : isComplete
      ? "no violation"
      : "GIVEN UP";
  process.stdout.write(`${name.padEnd(70)}${String(count).padStart(9)} states  ${found}\n`);
  if (violation && (only !== undefined || !isExpected))
    process.stdout.write(violation.trace.map((step) => `    ${step}\n`).join(""));
  if ((violation !== undefined) !== isExpected || (!isExpected && !isComplete)) process.exitCode = 1;
}

for (const scenario of mutants ? [] : [...Object.values(SCENARIOS), ...(large ? LARGE : [])])
  if (scenario.name.includes(only ?? ""))
    print(scenario.name, explore(machine, scenario, Number(states)), false);
for (const mutant of MUTANTS)
  if (mutant.rule.includes(only ?? ""))
    print(`without: ${mutant.rule}`, explore(await load(mutant), mutant.scenario, Number(states)), true);
