/** The soak: draws runs with new seeds until its time is over. testnet/README.md explains its rules. */

import { randomInt } from "node:crypto";
import { duration, integer } from "../../node/cli/arguments.ts";
import { Dice } from "../labs/week/dice.ts";
import { commandOf, exitCodeOf, Runner, type Surroundings } from "./runner.ts";
import { named, type Step } from "./step.ts";

/** `dice` chooses the run's variant, and `seed` is for its command line. */
export type Draw = (dice: Dice, seed: number) => Step;

/** Runs that share a part of the time. Each has its turn before any has a second. */
export type Group = { share: number; isNested?: boolean; draws: readonly Draw[] };

export type Soak = {
  /** Builds what the runs use. */
  setup: Step;
  groups: readonly Group[];
};

type Options = { for: number; seed?: number; nested?: boolean };
type Kind = { name: string; draw: Draw };
type Deck = { share: number; spentMs: number; kinds: Kind[]; left: Kind[] };

/** Labs add small numbers to a seed, and some take none above 2³¹. */
const SEED_MAX = 2 ** 30;

/** Returns the exit code. */
export function soak(args: readonly string[], table: Soak, around: Surroundings): Promise<number> {
  return exitCodeOf(around, async () => {
    const names = table.groups.flatMap(({ draws }) => draws.map((draw) => kindOf(draw).name));
    const command = commandOf("npm run soak --", around)
      .description("runs weeks and the other labs with new seeds, to find faults")
      .argument("[run...]", "only these; `week` also stands for all that begin with `week-`")
      .requiredOption("--for <duration>", "begin no run after this time, such as 8h", duration)
      .option("--seed <n>", "draws the runs and their seeds (default: a new one)", integer({ min: 0 }))
      .option("--nested", "also run on nested Xen and KVM hosts, for half of the time")
      .addHelpText("after", `\nRuns: ${names.join(" ")}`)
      .parse(args, { from: "user" });
    const { for: forMs, seed = randomInt(SEED_MAX), nested = false } = command.opts<Options>();
    const decks = decksOf(table.groups, { names: command.args, nested });
    around.write(`soak with --seed ${seed}\n`);
    const runner = new Runner(around);
    if ((await runner.run(table.setup)) !== "passed") return false;
    const endMs = performance.now() + forMs;
    const { passed, failed } = await runUntil(endMs, { decks, runner, dice: new Dice(`${seed}`) });
    around.write(`\n${passed} runs passed, ${failed.length} failed.\n`);
    for (const { command } of failed) around.write(`  ${command}\n`);
    return passed > 0 && failed.length === 0;
  });
}

async function runUntil(
  endMs: number,
  { decks, runner, dice }: { decks: readonly Deck[]; runner: Runner; dice: Dice },
): Promise<{ passed: number; failed: Step[] }> {
  const tally = { passed: 0, failed: [] as Step[] };
  do {
    const [deck] = decks
      .filter(({ kinds }) => kinds.length > 0)
      .toSorted((one, other) => one.spentMs / one.share - other.spentMs / other.share);
    if (deck === undefined) break;
    if (deck.left.length === 0) deck.left = [...deck.kinds];
    const kind = deck.left.splice(dice.below(deck.left.length), 1)[0]!;
    const seed = 1 + dice.below(SEED_MAX);
    const step = kind.draw(new Dice(`${seed}`), seed);
    const begunMs = performance.now();
    const result = await runner.run(step);
    deck.spentMs += performance.now() - begunMs;
    if (result === "stopped") break;
    if (result === "passed") tally.passed++;
    else tally.failed.push(step);
    if (result === "lacking") deck.kinds = deck.kinds.filter((each) => each !== kind);
  } while (performance.now() < endMs);
  return tally;
}

/** A nested run that the user has named needs no `--nested`. */
function decksOf(
  groups: readonly Group[],
  { names, nested }: { names: readonly string[]; nested: boolean },
): Deck[] {
  const decks = groups
    .filter(({ isNested }) => nested || names.length > 0 || !isNested)
    .map(({ share, draws }) => ({ share, spentMs: 0, kinds: draws.map(kindOf), left: [] }));
  const wanted = named(
    decks.flatMap(({ kinds }) => kinds),
    names,
  );
  return decks.map((deck) => ({ ...deck, kinds: deck.kinds.filter((kind) => wanted.includes(kind)) }));
}

/** A draw gives all its runs one name. */
function kindOf(draw: Draw): Kind {
  return { name: draw(new Dice(""), 1).name, draw };
}
