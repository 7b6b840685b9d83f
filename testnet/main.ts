/** `npm run testnet -- SCENARIO [options]`: runs whole clusters on this machine, and breaks parts of them. */

import { runClusterScenario } from "./cluster-scenario.ts";
import { JOURNEY_OPTIONS, runJourney } from "./journey/journey.ts";
import { NIGHT_OPTIONS, runNight } from "./night/night.ts";
import { runPageScenario } from "./page-scenario.ts";
import { runPartitionScenario } from "./partition-scenario.ts";
import { RESTARTS_OPTIONS, runRestartsScenario } from "./restarts/scenario.ts";
import { runScaleScenario, SCALE_OPTIONS } from "./scale/scenario.ts";
import { runSitesScenario, SITES_OPTIONS } from "./sites/scenario.ts";

type Scenario = { options: string; run(args: readonly string[]): Promise<void> };

const SCENARIOS: Record<string, Scenario> = {
  cluster: {
    options: "[--hosts 20] [--slack 1] [--rest 60] [--changes 40] [--json]",
    run: runClusterScenario,
  },
  domains: { options: SCALE_OPTIONS, run: runScaleScenario },
  journey: { options: JOURNEY_OPTIONS, run: runJourney },
  night: { options: NIGHT_OPTIONS, run: runNight },
  page: { options: "[--settle 60] [--rest 60]", run: runPageScenario },
  partition: {
    options: "[--hosts 20] [--seconds 120] [--shape halves|three-way|one-way] [--json]",
    run: runPartitionScenario,
  },
  restarts: { options: RESTARTS_OPTIONS, run: runRestartsScenario },
  sites: { options: SITES_OPTIONS, run: runSitesScenario },
};

const [name = "", ...args] = process.argv.slice(2);
const scenario = Object.hasOwn(SCENARIOS, name) ? SCENARIOS[name] : undefined;
const usage = Object.entries(SCENARIOS)
  .map(([each, { options }]) => `usage: npm run testnet -- ${each} ${options}\n`)
  .join("");
if (process.argv.includes("--help")) process.stdout.write(usage);
else if (scenario !== undefined) await scenario.run(args);
else {
  process.stderr.write(usage);
  process.exitCode = 2;
}
