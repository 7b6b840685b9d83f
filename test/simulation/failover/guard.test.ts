/** Runs the simulation of leases and elections with a few seeds, and checks the times that users are promised. */

import { expect, it } from "vitest";
import { Incidents } from "./incidents.ts";
import { runSeeds } from "./run.ts";
import { World } from "./world.ts";

const THREE = { hosts: 3, voters: 3, copies: 2, drift: 0.001 };
const SEEDS = Array.from({ length: 50 }, (_, seed) => seed);

function calmWorld(seed: number): World {
  const world = new World(seed, THREE);
  world.run(world.prng.between(30_000, 33_000));
  return world;
}

it("the domain never runs twice or from a state that was left behind, and runs again after every fault", () => {
  const { failures, counts } = runSeeds(1, 1_500);
  expect(failures).toEqual([]);
  for (const name of ["elections", "handovers", "suspensions", "fuses"])
    expect(counts[name], name).toBeGreaterThan(100);
});

it("another host is elected 22 to 35 s after the owner has lost power", () => {
  for (const seed of SEEDS) {
    const world = calmWorld(seed);
    world.host("alpha").cutPower();
    const isElected = (): boolean => world.host("beta").isHolder;
    expect([world.run(22_000, isElected), world.run(13_000, isElected)], `seed ${seed}`).toEqual([
      false,
      true,
    ]);
  }
});

it("a switch that is away for 20 s suspends the guest, and it runs on where it was", () => {
  for (const seed of SEEDS) {
    const world = calmWorld(seed);
    const incidents = new Incidents(world);
    for (const host of world.hosts) incidents.cutOff(host, 20_000);
    world.run(60_000);
    expect({ ...world.counts, on: world.running?.name }, `seed ${seed}`).toMatchObject({
      suspensions: 1,
      fuses: 0,
      elections: 0,
      on: "alpha",
    });
  }
});
