/** `npm run sim -- maintain`: simulates rolling maintenance. `--seed` prints one world's story. */

import { optionsOf } from "../command-line.ts";
import { MaintainWorld } from "./world.ts";

const values = optionsOf("usage: npm run sim -- maintain [--seeds 2000] [--from SEED] | --seed SEED", {
  seed: { type: "string" },
  seeds: { type: "string", default: "2000" },
  from: { type: "string", default: "1" },
});

const from = Number(values.seed ?? values.from);
const count = values.seed === undefined ? Number(values.seeds) : 1;
if (!Number.isInteger(from + count)) throw new Error("seeds are whole numbers");
let [turns, failed] = [0, 0];
for (let seed = from; seed < from + count; seed++) {
  const world = await new MaintainWorld(seed).run();
  turns += world.turns;
  if (values.seed !== undefined) console.log(world.story.join("\n"));
  if (world.violation === undefined) continue;
  failed += 1;
  console.log(`seed ${seed}: ${world.violation}`);
}
process.exitCode = failed === 0 ? 0 : 1;
const summary = `${count} seeds from ${from}, ${turns} hosts serviced, ${failed} seeds failed\n`;
await new Promise((resolve) => process.stdout.write(summary, resolve));
