/** `npm run bench -- NAME [options]`: compares two or more ways of doing the same thing, in one run on one machine. */

import { runAnyHost } from "./any-host.ts";
import { runBackups } from "./backups.ts";
import { runBusy } from "./busy.ts";
import { runGuestIo } from "./guest-io.ts";
import { runLibvirt } from "./libvirt.ts";
import { runLinks } from "./links.ts";
import { runMigrate } from "./migrate.ts";
import { runSilence } from "./silence.ts";
import { runStream } from "./stream.ts";
import { runSums } from "./sums.ts";
import { runThinLine } from "./thin-line.ts";
import { runWan } from "./wan.ts";
import { runWayBack } from "./way-back.ts";
import { runXenTracker } from "./xen-tracker.ts";

const BENCHES: Record<string, (args: readonly string[]) => Promise<boolean>> = {
  "any-host": runAnyHost,
  backups: runBackups,
  busy: runBusy,
  "guest-io": runGuestIo,
  libvirt: runLibvirt,
  links: runLinks,
  migrate: runMigrate,
  silence: runSilence,
  stream: runStream,
  sums: runSums,
  "thin-line": runThinLine,
  wan: runWan,
  "way-back": runWayBack,
  "xen-tracker": runXenTracker,
};

const [name = "", ...args] = process.argv.slice(2);
const bench = Object.hasOwn(BENCHES, name) ? BENCHES[name] : undefined;
if (bench === undefined) {
  process.stderr.write(`usage: npm run bench -- ${Object.keys(BENCHES).join("|")} [options]\n`);
  process.exit(2);
}
process.exit((await bench(args)) ? 0 : 1);
