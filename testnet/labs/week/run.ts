/** `npm run testnet -- week`: an operator's week on three real daemons, drawn by a seed and compared with a model. */

import { setMaxListeners } from "node:events";
import { readFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { Command, Option } from "commander";
import { duration, integer } from "../../../node/cli/arguments.ts";
import { formatDuration } from "../../../node/cli/format.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import { buildPackage } from "../../harness/executable.ts";
import { RELEASE_CHOICES, type Releases, unpackLibvirt } from "../../hosts/libvirt/host-root.ts";
import { libvirtLacks } from "../../hosts/libvirt/libvirt-hosts.ts";
import { qemuPackages } from "../../hosts/qemu/packages.ts";
import type { FarCounts } from "./far-typing.ts";
import { FAULT_KINDS, type FaultKind } from "./fault.ts";
import { LibvirtSites } from "./libvirt/sites.ts";
import { checkLibvirtStep } from "./libvirt/week.ts";
import { shrink } from "./shrink.ts";
import { Sites } from "./sites.ts";
import { FOLLOW, lineOf, parseSteps, type Step, verbOf } from "./steps.ts";
import { checkStep, type Done, type Plan } from "./week.ts";

type Options = {
  seeds: number;
  from: number;
  seed?: string[];
  replay?: string[];
  steps: number;
  layers?: boolean;
  libvirt?: boolean;
  debian: Releases;
  jobs: number;
  for?: number;
  shrink: boolean;
  shrinkFor: number;
  checkout?: string;
  known: FaultKind[];
  without: string[];
  verbose?: boolean;
  json?: boolean;
};

type Failure = { name: string; kind: FaultKind; message: string; list: string[]; logs: string | undefined };

const ROOT = join(import.meta.dirname, "..", "..", "..");

const program = new Command("week")
  .description(
    "draws what an operator does and suffers on three hosts, and checks data and reports after each step",
  )
  .option("--seeds <n>", "how many weeks", integer({ min: 1 }), 8)
  .option("--from <n>", "the first seed", integer({ min: 0 }), 1)
  .option("--seed <n...>", "these seeds instead")
  .option("--replay <file...>", "these lists of steps instead, as a failure prints them")
  .option("--steps <n>", "steps in a week", integer({ min: 1 }), 20)
  .option("--layers", "the VM runs on QEMU, on an overlay with two base images")
  .addOption(
    new Option(
      "--libvirt",
      "the VM runs on libvirt, and the operator also types virsh; needs root",
    ).conflicts("layers"),
  )
  .addOption(
    new Option("--debian <release>", "of the hosts with --libvirt").choices(RELEASE_CHOICES).default("12"),
  )
  .option("--jobs <n>", "weeks at a time; a week mostly waits", integer({ min: 1 }), 4)
  .option("--for <duration>", "begin no week after this time", duration)
  .option("--no-shrink", "print a failed week whole")
  .option("--shrink-for <duration>", "how long to search for shorter lists", duration, 600_000)
  .option("--checkout <folder>", "test the program of another checkout")
  .option(
    "--without <command...>",
    "do not draw these commands, which that program may lack; rot: no damage; hang: no hanging disk",
    [],
  )
  .addOption(
    new Option("--known <kind...>", "go on after faults of these kinds, where that is possible")
      .choices(FAULT_KINDS)
      .default([]),
  )
  .option("--verbose", "print every command and its output")
  .option("--json", "one JSON object");
const options = program.parse().opts<Options>();
const say = (text: string): void => void (options.json ? process.stderr : process.stdout).write(`${text}\n`);

function plans(): { name: string; plan: Plan }[] {
  if (options.replay !== undefined)
    return options.replay.map((file) => {
      const steps = parseSteps(readFileSync(file, "utf8"));
      steps.forEach(options.libvirt ? checkLibvirtStep : checkStep);
      return { name: file, plan: { steps } };
    });
  const seeds =
    options.seed?.map(integer({ min: 0 })) ??
    Array.from({ length: options.seeds }, (_, index) => options.from + index);
  return seeds.map((seed) => ({
    name: `seed ${seed}${options.layers ? " with --layers" : ""}${options.libvirt ? " with --libvirt" : ""}`,
    plan: { seed, length: options.steps, without: options.without },
  }));
}

/** A bundle starts three times as fast as the sources. */
async function bundled(): Promise<string> {
  const given = options.checkout === undefined ? process.env.SOJOURN_BUNDLE : undefined;
  const root = resolve(options.checkout ?? ROOT);
  // A libvirt host sees only this checkout.
  const bundle = given ?? join(options.libvirt ? ROOT : root, ".cache", "week");
  if (given === undefined) await buildPackage(root, bundle);
  return resolve(bundle, "node", "bin.js");
}

async function openSites(): Promise<Sites | LibvirtSites> {
  const [executable, known] = [await bundled(), new Set(options.known)];
  if (!options.libvirt) {
    const qemu = options.layers ? await qemuPackages(join(ROOT, ".cache", "qemu"), say) : undefined;
    return new Sites({ executable, known, ...(qemu && { qemu: qemu.executable }) });
  }
  await unpackLibvirt(options.debian);
  const lack = libvirtLacks(options.debian);
  if (lack !== undefined) program.error(`--libvirt needs ${lack}`);
  return new LibvirtSites({ executable, known, releases: options.debian, say });
}

/** Returns the lines of a list that `--replay` reads. */
function listOf(done: readonly Done[]): string[] {
  return done.map(({ step, typed, code, isRemedy, followed = [] }) => {
    const notes = [isRemedy && typed.words.join(" "), code !== 0 && `exit code ${code}`].filter(Boolean);
    const line = `${lineOf(isRemedy ? step : typed)}${notes.length === 0 ? "" : `  # ${notes.join("; ")}`}`;
    return [line, ...listOf(followed.map((each) => ({ ...each, isRemedy: false })))].join("\n    #   ");
  });
}

function farText({ far, forwardable }: FarCounts): string {
  return `${far} of ${forwardable} commands that can be forwarded were typed on another host`;
}

function print({ name, kind, message, list, logs }: Failure): void {
  say(
    `${name} FAILS (${kind}): ${message.trim()}\n${list.map((line) => `    ${line}\n`).join("")}  logs: ${logs}`,
  );
}

/** Replaces the failure's list with the shortest one that shows a fault of its kind. */
async function shorten(failure: Failure, steps: readonly Step[], isTimeOver: () => boolean): Promise<void> {
  const attempt = async (tried: readonly Step[]): Promise<Step[] | undefined> => {
    const { fault, done } = await sites.run({ steps: tried }, { keepsLogs: false });
    if (fault?.kind !== failure.kind) return undefined;
    if (done.length < failure.list.length)
      Object.assign(failure, { message: fault.message, list: listOf(done) });
    return done.map(({ step }) => step);
  };
  await shrink(steps, { attempt, atOnce: options.jobs, isTimeOver });
  say(`\nThe shortest list ${isTimeOver() ? "that was found in time " : ""}for`);
  print(failure);
}

// Each site has two handlers for the end of this process.
setMaxListeners(0, process);
const queue = plans();
const wanted = queue.length;
const sites = await openSites();
const startedAtMs = performance.now();
const failures = new Map<Failure, Step[]>();
const counts: Record<string, { worked: number; failed: number; asRemedy: number }> = {};
const read = { bytes: 0, checkedBytes: 0, wholeDisks: 0 };
const typedFar: FarCounts = { forwardable: 0, far: 0 };
let passed = 0;

async function work(): Promise<void> {
  while (queue.length > 0 && performance.now() - startedAtMs < (options.for ?? Infinity)) {
    const { name, plan } = queue.shift()!;
    const sinceMs = performance.now();
    const { done, fault, logs, transcript, reads, far } = await sites.run(plan, { keepsLogs: true });
    for (const { typed, code, isRemedy } of done.flatMap((each) => [each, ...(each.followed ?? [])])) {
      const count = (counts[verbOf(typed)] ??= { worked: 0, failed: 0, asRemedy: 0 });
      count[code === 0 ? "worked" : "failed"]++;
      if (isRemedy) count.asRemedy++;
    }
    for (const key of ["bytes", "checkedBytes", "wholeDisks"] as const) read[key] += reads?.[key] ?? 0;
    for (const key of ["forwardable", "far"] as const) typedFar[key] += far?.[key] ?? 0;
    if (options.verbose) say(transcript);
    if (fault === undefined) {
      passed++;
      const time = formatDuration(performance.now() - sinceMs);
      say(`${name} passes: ${done.length} steps, ${time}${far ? `; ${farText(far)}` : ""}`);
      for (const step of "steps" in plan ? plan.steps : [])
        if (!done.some((each) => each.step === step)) say(`  not possible, and skipped: ${lineOf(step)}`);
      continue;
    }
    const failure = { name, kind: fault.kind, message: fault.message, list: listOf(done), logs };
    failures.set(
      failure,
      done.map(({ step }) => step),
    );
    print(failure);
  }
}

await Promise.all(Array.from({ length: options.jobs }, work));
const seconds = Math.round((performance.now() - startedAtMs) / 1000);
const shrinkUntilMs = performance.now() + options.shrinkFor;
// One list for each kind of fault is enough to begin with.
for (const [, [first]] of options.shrink ? Map.groupBy(failures, ([{ kind }]) => kind) : [])
  await shorten(...first!, () => performance.now() > shrinkUntilMs);
await sites.stop();

const summary = {
  passed,
  failed: failures.size,
  notBegun: wanted - passed - failures.size,
  seconds,
  sites: sites.started,
  read,
  typedFar,
};
if (options.json)
  process.stdout.write(`${JSON.stringify({ ...summary, steps: counts, failures: [...failures.keys()] })}\n`);
else {
  const lines = Object.entries(counts)
    .toSorted()
    .map(
      ([verb, { worked, failed, asRemedy }]) =>
        `  ${verb.padEnd(28)}${worked} worked, ${failed} failed, ${asRemedy} as a remedy`,
    );
  say(`\n${lines.join("\n")}`);
  const share = (verb: string, failure: string): string =>
    `${counts[verb]?.worked ?? 0} done, ${counts[verb]?.failed ?? 0} ${failure}`;
  say(`restores: ${share("sojourn restore", "refused")}; recoveries: ${share("sojourn recover", "refused")}`);
  if (!options.libvirt && !options.layers)
    say(
      `read: ${formatSize(read.bytes)}, with ${read.wholeDisks} whole disks; ${formatSize(read.checkedBytes)} more for checks`,
    );
  if (!options.libvirt) say(farText(typedFar));
  say(`ways out by the printed remedies: ${share(FOLLOW, "without a copy in reach")}`);
  say(
    `${passed} passed, ${failures.size} failed, ${summary.notBegun} not begun; ${seconds} s, ${sites.started} clusters`,
  );
}
if (sites instanceof Sites && !sites.canFill)
  say("No disk was filled: that needs the right to mount a tmpfs.");
process.exitCode = failures.size === 0 ? 0 : 1;
