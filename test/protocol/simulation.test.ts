/**
 * Runs the simulation with some hundred new seeds, and with old seeds that once found a bug. An old seed finds its
 * bug again only as long as the simulation draws its random numbers in the same order. So each of these bugs also has
 * another test, which does not depend on a seed.
 */
import { describe, expect, it } from "vitest";
import { SEED } from "../seeded.ts";
import { Verdict } from "../simulation/verdict.ts";
import { World, type WorldOptions } from "../simulation/world.ts";

const FRESH_SEEDS = 300;

const FOUND: readonly { seed: number; what: string }[] = [
  { seed: 59, what: "a `ladder` lost with its link led to blocks for copies that were not open" },
  {
    seed: 18,
    what: "the memory stream stalled because memory that was already taken still filled the window",
  },
  { seed: 1, what: "the source kept its frozen guest when the message `resumed` was lost" },
  { seed: 266, what: "a `log` lost with its link left the way back without bitmaps" },
  { seed: 100, what: "the handover was sent before it was durable" },
  { seed: 204, what: "a destination that restarted after it had prepared ran the domain without owning it" },
  { seed: 549, what: "digests from before a lost link were compared with blocks from after it" },
  { seed: 750827629, what: "the simulated hypervisor took memory for a guest that had ended" },
];

async function verdictOn(seed: number, how?: WorldOptions): Promise<string | undefined> {
  try {
    await new World(seed, how).run();
    return undefined;
  } catch (error) {
    const { kind, message } = error as Verdict;
    return `${kind}: ${message}\nreplay: npm run sim -- --seed ${seed}`;
  }
}

describe("simulated migrations with seeds that once found a bug", () => {
  for (const { seed, what } of FOUND) {
    it(`seed ${seed} passes; it once found this: ${what}`, async () =>
      expect(await verdictOn(seed, { options: { tracker: undefined } })).toBeUndefined());
  }
});

describe("simulated migrations with further seeds", () => {
  const base = Number(process.env.SIM_SEED ?? SEED);

  it(`${FRESH_SEEDS} simulated migrations break no rule (seeds from ${base} on)`, {
    timeout: 600_000,
  }, async () => {
    for (let seed = base; seed < base + FRESH_SEEDS; seed++) expect(await verdictOn(seed)).toBeUndefined();
  });
});

describe("simulated migrations of a domain that is off", () => {
  it("a domain that was shut down moves with all its data, and no host runs it until it is started", async () => {
    let completed = 0;
    for (let seed = 1; seed <= 60; seed++) {
      const world = new World(seed, { options: { offPercent: 100 } });
      completed += (await world.run()).completed;
    }
    expect(completed).toBeGreaterThan(60);
  });
});

describe("the simulation itself", () => {
  it("the simulation repeats a seed event for event", async () => {
    const transcripts = [new World(7, { verbose: true }), new World(7, { verbose: true })];
    for (const world of transcripts) await world.run();
    expect(transcripts[0]!.transcript.length).toBeGreaterThan(100);
    expect(transcripts[0]!.transcript).toEqual(transcripts[1]!.transcript);
  });

  it("a failed simulation reports what went wrong and the state of its hosts", () => {
    const verdict = new Verdict("stuck", "no end in sight", "A: domain off");
    expect(verdict).toMatchObject({ kind: "stuck", summary: "no end in sight" });
    expect(verdict.message).toContain("A: domain off");
  });
});
