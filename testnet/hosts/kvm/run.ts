/**
 * `npm run testnet -- kvm`: runs Sojourn's Debian package on two nested Debian hosts with KVM, libvirt, AppArmor and systemd. See
 * `--help` for the options, and README.md in this folder.
 */

import { execFile } from "node:child_process";
import { rm } from "node:fs/promises";
import { join, resolve } from "node:path";
import { promisify } from "node:util";
import { Command, Option } from "commander";
import { formatDuration } from "../../../node/cli/format.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { audit } from "./audit.ts";
import { buildEmulator, emulatorIn } from "./emulator.ts";
import { CODE_NAMES, hostImage, imageIn, type Release } from "./host-image.ts";
import { Lab } from "./lab.ts";
import { SELINUX_STEPS, STEPS, type Step } from "./steps.ts";

type Options = {
  debian: Release;
  selinux?: boolean;
  permissive?: boolean;
  package?: string;
  only?: string[];
  from?: string;
  keep?: boolean;
  build?: boolean;
  end?: boolean;
};

const CHECKOUT = join(import.meta.dirname, "..", "..", "..");
const CACHE = join(CHECKOUT, ".cache");
const EMULATOR = join(CACHE, "kvm", "emulator");
const startedAtMs = performance.now();

function say(what: string): void {
  const seconds = Math.round((performance.now() - startedAtMs) / 1000);
  process.stdout.write(`${String(seconds).padStart(5)} s  ${what}\n`);
}

function parseOptions(): Options {
  const list = (steps: readonly Step[]): string =>
    steps.map(({ name, what }) => `  ${name.padEnd(12)} ${what}`).join("\n");
  return new Command("npm run testnet -- kvm")
    .description("runs Sojourn's package on two nested Debian hosts with KVM, libvirt, AppArmor and systemd")
    .addOption(
      new Option("--debian <release>", "of the hosts").choices(Object.keys(CODE_NAMES)).default("12"),
    )
    .option("--selinux", "hosts with SELinux, firewalld and libvirt's modular daemons; Debian 12 only")
    .addOption(
      new Option("--permissive", "the same, but SELinux only logs its denials").implies({ selinux: true }),
    )
    .option("--package <file>", "the Debian package to install (default: one made of this checkout)")
    .option("--only <steps...>", "run these steps, in this order")
    .addOption(new Option("--from <step>", "begin with this step").conflicts("only"))
    .option("--keep", "pause the hosts at the end, for a later run with --only or --from")
    .option("--build", "only build the hosts' emulator and disk")
    .option("--end", "only end the hosts that were kept")
    .addHelpText("after", `\nSteps:\n${list(STEPS)}\n\nWith --selinux:\n${list(SELINUX_STEPS)}`)
    .parse()
    .opts<Options>();
}

function chosenSteps({ selinux, only, from }: Options): readonly Step[] {
  const all = selinux ? SELINUX_STEPS : STEPS;
  const named = (name: string): Step => {
    const step = all.find((each) => each.name === name);
    if (step === undefined) throw new Error(`these hosts have no step ${name}; --help lists the steps`);
    return step;
  };
  return only?.map(named) ?? all.slice(from === undefined ? 0 : all.indexOf(named(from)));
}

async function buildPackage(folder: string): Promise<string> {
  say("making the Debian package");
  await rm(folder, { recursive: true, force: true });
  const args = ["run", "--silent", "package:deb", "--", "--output", folder];
  const { stdout } = await promisify(execFile)("npm", args, { cwd: CHECKOUT });
  return stdout.trim().split("\n").at(-1)!;
}

/** Runs the steps. One that throws is a failed check, and the next one begins unless it needs that one. */
async function runSteps(lab: Lab, steps: readonly Step[]): Promise<void> {
  const succeeds = async (name: string, work: Promise<unknown>): Promise<boolean> => {
    try {
      await work;
      return true;
    } catch (error) {
      lab.expect(name, false, messageOf(error));
      return false;
    }
  };
  for (const group of groupsOf(steps)) {
    const mayGoOn = await Promise.all(
      group.map(async ({ name, what, isNeeded, run }) => {
        say(`${name}: ${what}`);
        return (await succeeds(name, run(lab))) || !isNeeded;
      }),
    );
    if (mayGoOn.includes(false)) return;
    const names = group.map(({ name }) => name).join(", ");
    await succeeds(names, audit(lab, names));
  }
}

/** Puts the steps together that run at the same time in a whole run. */
function groupsOf(steps: readonly Step[]): Step[][] {
  const leaderOf = (step: Step): Step | undefined =>
    step.isAlongside ? STEPS.slice(0, STEPS.indexOf(step)).findLast(({ isAlongside }) => !isAlongside) : step;
  return [...Map.groupBy(steps, leaderOf).values()];
}

async function main(): Promise<boolean> {
  const options = parseOptions();
  if (process.getuid?.() !== 0) throw new Error("only root can install Debian and make the hosts' network");
  const release = options.debian;
  const hasSelinux = options.selinux === true;
  if (hasSelinux && release !== "12")
    throw new Error("libvirt's modular daemons are built only for Debian 12");
  const folder = join(CACHE, "kvm", `debian-${release}`);
  const steps = chosenSteps(options);
  const isNew = steps[0] === STEPS[0] && !options.end;
  if (!options.end) await buildEmulator(EMULATOR, say);
  // Kept hosts boot the kernel that they have modules for, so their image is not built again.
  const image = isNew ? await hostImage(folder, { release, hasSelinux, say }) : imageIn(folder);
  if (options.build) return true;
  let built = options.package === undefined ? undefined : Promise.resolve(resolve(options.package));
  const packageFile = (): Promise<string> => {
    built ??= buildPackage(join(folder, "package"));
    return built;
  };
  const security = options.permissive ? "permissive" : hasSelinux ? "selinux" : "apparmor";
  const lab = new Lab({ release, image, qemu: emulatorIn(EMULATOR), security, packageFile, say });
  const finish = (): Promise<void> => (options.keep ? lab.pause() : lab.end());
  if (options.end) return lab.end().then(() => true);
  for (const signal of ["SIGINT", "SIGTERM"])
    process.once(signal, () => void finish().finally(() => process.exit(130)));
  try {
    if (!isNew) await lab.resume();
    await runSteps(lab, steps);
  } finally {
    await finish();
  }
  const failed = lab.checks.filter(({ ok }) => !ok);
  for (const { name } of failed) process.stderr.write(`FAILED ${name}\n`);
  const result = `${lab.checks.length - failed.length} of ${lab.checks.length} checks passed`;
  say(
    `${result} on Debian ${release} in ${formatDuration(performance.now() - startedAtMs)}; logs: ${lab.folder}`,
  );
  return failed.length === 0;
}

try {
  process.exitCode = (await main()) ? 0 : 1;
} catch (error) {
  process.stderr.write(`kvm: ${messageOf(error)}\n`);
  process.exitCode = 1;
}
