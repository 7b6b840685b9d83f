/** The story of one seed: some incidents, and then calm, in which the domain has to run again. */

import { Incidents } from "./incidents.ts";
import { Violation, World } from "./world.ts";

/** So long after the last fault the domain must run again. */
const HEALED_WITHIN_MS = 180_000;

export type Ending = { failure: string | undefined; waitsForPerson: boolean; world: World };

export function tell(seed: number, { isVerbose = false } = {}): Ending {
  const world = new World(seed, undefined, { isVerbose });
  const { prng, hosts } = world;
  const incidents = new Incidents(world);
  try {
    incidents.drawFuses();
    incidents.ambushElections();
    world.run(prng.between(0, 4_000));
    for (let left = prng.between(2, 8); left > 0; left--) {
      incidents.draw();
      world.run(prng.pick([0, 300, 3_000, 10_000, 26_000, 30_000]) + prng.between(0, 2_000));
    }
    world.run(prng.between(0, 30_000));
    world.say("all", "! no more faults");
    world.heal();
    for (const host of hosts) {
      host.diskFullUntilMs = 0;
      host.powerOn();
      host.startDaemon();
    }
    const calmAtMs = world.clock.now;
    // A lease from before the calm proves nothing.
    const runs = (): boolean => world.clock.now > calmAtMs + 2_000 && world.running?.mayRun(10_000) === true;
    if (world.run(HEALED_WITHIN_MS, runs)) return { failure: undefined, waitsForPerson: false, world };
    const failure = incidents.hasLostJournal ? undefined : "the domain does not run again";
    return { failure, waitsForPerson: true, world };
  } catch (error) {
    if (!(error instanceof Violation)) throw error;
    return { failure: error.message, waitsForPerson: false, world };
  }
}
