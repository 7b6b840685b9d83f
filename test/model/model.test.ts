/** Explores the model within limits that take only seconds. `npm run model` uses wider ones. */

import { describe, expect, it } from "vitest";
import { explore } from "./explore.ts";
import { mutants } from "./mutants.ts";
import { startOf } from "./reach.ts";
import { adoptedFromTheDead, lostWhilePrepared, realParts, scenario } from "./scenarios.ts";

const LIMITS = { statesMax: 200_000 };

describe("model of two hosts and a migration", () => {
  it.each([
    scenario("a guest that writes", ["AB"], { writes: 2 }),
    scenario("any single fault", ["AB"], {
      faults: ["crashes", "powers", "losses", "refusals", "cancels", "recovers", "adopts"],
    }),
    scenario("there and back", ["AB", "BA"], { writes: 1 }),
    scenario("from A to B and on to C", ["AB", "BC"], {}),
    scenario("a domain that is off", ["AB"], {
      faults: ["crashes", "powers", "losses", "refusals", "cancels", "recovers", "adopts", "starts"],
      isOff: true,
    }),
    {
      ...scenario("power lost while prepared", ["AB"], {
        faults: ["crashes", "recovers", "adopts"],
        faultsMax: 2,
      }),
      after: lostWhilePrepared,
    },
    scenario("somebody types two commands of virsh", ["AB"], { faults: ["virsh"], faultsMax: 2, writes: 1 }),
    scenario("virsh, and a domain that is off", ["AB"], { faults: ["virsh"], isOff: true }),
    scenario("forged certificates and a lost link", ["AB"], {
      faults: ["forgeries", "losses"],
      custody: true,
    }),
    {
      ...scenario("an owner comes back", ["AB"], { faults: ["starts", "crashes", "powers"], faultsMax: 2 }),
      after: adoptedFromTheDead,
    },
  ])("every order of events keeps all rules and can still end well, in the scenario: $name", (chosen) => {
    const { plan } = chosen;
    const { violation, isComplete, states } = explore(
      startOf(chosen, realParts),
      { parts: realParts, plan },
      LIMITS,
    );
    expect(violation).toBeUndefined();
    expect(isComplete).toBe(true);
    expect(states).toBeGreaterThan(100);
  });
});

describe("checker of the model", () => {
  it.each(mutants.map((mutant) => [mutant.bug, mutant] as const))(
    "the checker finds this bug: %s",
    (_, mutant) => {
      const { parts, scenario: chosen } = mutant;
      const { violation } = explore(startOf(chosen, parts), { parts, plan: chosen.plan }, LIMITS);
      expect(violation?.rule).toBeTypeOf("string");
      expect(violation!.trace.length).toBeGreaterThan(0);
    },
  );
});
