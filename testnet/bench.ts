/** `npm run bench -- NAME [options]`: compares two or more ways of doing the same thing, in one run on one machine. */

import { runBusy } from "./bench/busy.ts";
import { runDirtyRate } from "./bench/dirty-rate.ts";
import { runGuestIo } from "./bench/guest-io.ts";
import { runLinks } from "./bench/links.ts";
import { runMigrate } from "./bench/migrate.ts";
import { runNbd } from "./bench/nbd.ts";
import { runPivots } from "./bench/pivots.ts";
import { runSilence } from "./bench/silence.ts";
import { runSizes } from "./bench/sizes.ts";
import { runSteady } from "./bench/steady.ts";
import { runStream } from "./bench/stream.ts";
import { runSums } from "./bench/sums.ts";
import { runThinLine } from "./bench/thin-line.ts";
import { runTracker } from "./bench/tracker.ts";
import { runWan } from "./bench/wan.ts";
import { runXenTracker } from "./bench/xen-tracker.ts";

const BENCHES: Record<string, (args: readonly string[]) => Promise<boolean>> = {
  busy: runBusy,
  "dirty-rate": runDirtyRate,
  "guest-io": runGuestIo,
  links: runLinks,
  migrate: runMigrate,
  nbd: runNbd,
  pivots: runPivots,
  silence: runSilence,
  sizes: runSizes,
  steady: runSteady,
  stream: runStream,
  sums: runSums,
  "thin-line": runThinLine,
  tracker: runTracker,
  wan: runWan,
  "xen-tracker": runXenTracker,
};

const [name = "", ...args] = process.argv.slice(2);
const bench = Object.hasOwn(BENCHES, name) ? BENCHES[name] : undefined;
if (bench === undefined) {
  process.stderr.write(`usage: npm run bench -- ${Object.keys(BENCHES).join("|")} [options]\n`);
  process.exit(2);
}
process.exit((await bench(args)) ? 0 : 1);
