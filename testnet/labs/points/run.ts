/** `npm run testnet -- points`: many points under a writer that checks itself, with kills and cut links at every named step. */

import { Command, Option } from "commander";
import { integer } from "../../../node/cli/arguments.ts";
import { formatDuration } from "../../../node/cli/format.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { StatusLine } from "../../harness/status-line.ts";
import { BlockWriter } from "./block-writer.ts";
import { breaksOf, nameOf, PointRun } from "./point-run.ts";
import { qemuWriter } from "./qemu-writer.ts";
import type { SiteHost } from "./site.ts";
import type { Writer } from "./writer.ts";
import { xenWriter } from "./xen-writer.ts";

const GUESTS = ["wasm", "qemu", "xen", "xen-qdisk"] as const;

type Options = {
  guest: (typeof GUESTS)[number];
  points: number;
  breaks?: string;
  quiesce?: boolean;
  json?: boolean;
};

const command = new Command("points")
  .description(
    "checks that every point is one instant of all disks, and that the last whole one boots, whatever breaks",
  )
  .addOption(
    new Option("--guest <kind>", "the embedded guest, or a Linux on QEMU or on nested Xen hosts")
      .choices(GUESTS)
      .default("wasm"),
  )
  .option("--points <n>", "how many are checked at least; one takes 10 s", integer({ min: 1 }), 200)
  .option("--breaks <pattern>", "only those whose name, STEP:kill|cut:goes-on|lost, matches; `none` for none")
  .option("--quiesce", "with a guest agent that freezes the Linux")
  .option("--json", "one JSON object");
const options = command.parse().opts<Options>();
const { guest, quiesce = false } = options;
const breaks = breaksOf({ quiesce }).filter((one) => new RegExp(options.breaks ?? "").test(nameOf(one)));
if (quiesce && guest !== "qemu") command.error("error: --quiesce needs --guest qemu", { exitCode: 2 });
if (breaks.length === 0 && options.breaks !== "none")
  command.error("error: --breaks matches nothing", { exitCode: 2 });

const startedAtMs = performance.now();
const status = new StatusLine(process.stderr);
let doing = "";
const say = (what: string): void => {
  doing = what;
  status.update(what);
};
say("starting two daemons");
const names = ["A", "B"];
const writer: Writer<SiteHost> = await {
  wasm: () => BlockWriter.start(names),
  qemu: () => qemuWriter(names, { withAgent: quiesce, say }),
  xen: () => xenWriter(names, { say, backend: "phy" }),
  "xen-qdisk": () => xenWriter(names, { say, backend: "qdisk" }),
}[guest]();
const run = new PointRun(writer, { quiesce });
let failure: string | undefined;
try {
  say("the guest boots, and its first copy travels in a file");
  await run.begin();
  await run.point();
  for (const [index, one] of breaks.entries()) {
    say(`break ${index + 1} of ${breaks.length}: ${nameOf(one)}`);
    await run.break(one);
  }
  while (run.tally.points < options.points) {
    say(`point ${run.tally.points + 1} of ${options.points}`);
    await run.point();
  }
  if (quiesce && run.tally.frozen === 0) throw new Error("no point had frozen file systems");
} catch (error) {
  failure = `${doing}: ${messageOf(error)}`;
  await writer.site.complain();
} finally {
  status.end();
  await writer.end();
  await writer.site.stop();
}
const elapsedMs = Math.round(performance.now() - startedAtMs);
const { points, frozen, breaks: broken, boots } = run.tally;
const verdict = `${points} points were one instant${quiesce ? `, ${frozen} of them frozen` : ""}; ${broken} breaks, ${boots} boots from the last whole point; ${formatDuration(elapsedMs)}`;
const result = { ok: failure === undefined, guest, ...run.tally, elapsedMs, failure };
process.stdout.write(`${options.json ? JSON.stringify(result) : verdict}\n`);
if (failure !== undefined) process.stderr.write(`FAILED ${failure}\n`);
process.exitCode = failure === undefined ? 0 : 1;
