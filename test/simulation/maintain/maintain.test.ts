import { describe, expect, test } from "vitest";
import type { Flaw } from "./host.ts";
import { MaintainWorld } from "./world.ts";

describe("the simulation of rolling maintenance", () => {
  test("no two hosts are down at once, no hook runs twice, and every run can be finished", async () => {
    let turns = 0;
    for (let seed = 1; seed <= 60; seed++) {
      const world = await new MaintainWorld(seed).run();
      expect(world.violation, `npm run sim -- maintain --seed ${seed}`).toBeUndefined();
      turns += world.turns;
    }
    expect(turns).toBeGreaterThan(120);
  });

  test.for<[Flaw, string]>([
    ["silence-is-consent", "two hosts are down"],
    ["no-marker", "repeats its hook"],
    ["hook-not-forbidden", "a host is down with its VMs"],
  ])("it notices the flaw %s", async ([flaw, violation]) => {
    let found = false;
    for (let seed = 1; seed <= 1000 && !found; seed++)
      found = (await new MaintainWorld(seed, flaw).run()).violation?.includes(violation) === true;
    expect(found).toBe(true);
  });
});
