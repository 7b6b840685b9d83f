/**
 * `npm run testnet -- restarts`: breaks the hosts of a domain that restarts by itself, while a listener outside hears where
 * its guest works. Two hosts in one second fail every run. Needs root. See testnet/README.md.
 */

import { parseArgs } from "node:util";
import { messageOf } from "../../../protocol/errors.ts";
import { buildPackage } from "../../harness/executable.ts";
import { median } from "../../harness/figures/statistics.ts";
import { pause } from "../../harness/waiting.ts";
import { drawFault, picker } from "./faults.ts";
import { linuxRun } from "./linux-run.ts";
import { DOMAIN, Site } from "./site.ts";
import { thinRun } from "./thin-run.ts";

const RESTARTS_OPTIONS =
  "[faults|power|switch|thin|qemu] [--runs N] [--from 1] [--faults 2] [--at-once 3] [--patience 1] [--built]";

const TAKEOVER_SECONDS_MAX = 35;
const RUNS = { faults: 3, power: 10, switch: 1, thin: 1, qemu: 1 };

export const LAB = { options: RESTARTS_OPTIONS, run: runRestartsScenario };

async function runRestartsScenario(args: readonly string[]): Promise<void> {
  const { kind, runs, from, faults, atOnce, patience, isBuilt } = optionsOf(args);
  if (!isBuilt) await buildPackage();
  // Each run removes its parts when this process exits.
  process.setMaxListeners(10 * atOnce);
  const takeovers: number[] = [];
  const stories = {
    faults: (site: Site, seed: number) => faultsRun(site, { seed, faults }),
    power: async (site: Site, seed: number) => void takeovers.push(await powerRun(site, seed)),
    switch: switchRun,
    thin: thinRun,
    qemu: linuxRun,
  };
  const seeds = Array.from({ length: runs }, (_, index) => from + index).values();
  const failed: number[] = [];
  const work = async (): Promise<void> => {
    for (const seed of seeds) if (!(await passes(seed, patience, stories[kind]))) failed.push(seed);
  };
  await Promise.all(Array.from({ length: atOnce }, work));
  const isSlow = takeovers.length > 0 && median(takeovers) > TAKEOVER_SECONDS_MAX * patience;
  if (takeovers.length > 0)
    console.log(
      `from the power cut to the first answer: ${median(takeovers).toFixed(1)} s in the median, at most ${Math.max(...takeovers).toFixed(1)} s`,
    );
  console.log(
    `${runs} runs, ${failed.length} failed${failed.length > 0 ? `: seeds ${failed.join(", ")}` : ""}`,
  );
  if (failed.length > 0 || isSlow) process.exitCode = 1;
}

async function passes(
  seed: number,
  patience: number,
  story: (site: Site, seed: number) => Promise<void>,
): Promise<boolean> {
  const say = (text: string): void =>
    console.log(`${new Date().toISOString().slice(11, 19)} seed ${seed}: ${text}`);
  const site = new Site({ patience, say });
  const failure = await story(site, seed).catch(messageOf);
  const failures = [...site.sightings.violations.slice(0, 3), ...(failure === undefined ? [] : [failure])];
  say(
    failures.length === 0 ? "passed" : `FAILED: ${failures.join("; ")}. The logs are in ${site.keepLogs()}`,
  );
  await site.stop();
  return failures.length === 0;
}

async function faultsRun(site: Site, { seed, faults }: { seed: number; faults: number }): Promise<void> {
  const { sightings, options } = site;
  const pick = picker(seed);
  await site.start();
  await site.runEmbeddedGuest();
  for (let left = faults; left > 0; left--) {
    const fault = drawFault(site, pick);
    options.say(fault.name);
    const isSame = await survives(site, fault.happen);
    if (fault.isHarmless && !isSame)
      throw new Error("the guest has been restarted, although that was not needed");
    sightings.migrations = 0;
  }
}

/** Returns true if the same guest works on afterwards. Throws unless the domain is protected again, and unharmed. */
async function survives(site: Site, happen: () => Promise<void>): Promise<boolean> {
  const { sightings, options } = site;
  const before = sightings.last!;
  sightings.longestSilenceMs = 0;
  await happen();
  await site.ready();
  const { ok, detail } = await site.owner.call("verify", { domain: DOMAIN });
  if (!ok) throw new Error(`the guest finds errors: ${JSON.stringify(detail)}`);
  const { host, guest } = sightings.last!;
  const silence = `it was silent for ${(sightings.longestSilenceMs / 1000).toFixed(1)} s`;
  options.say(`${guest === before.guest ? "the same" : "another"} guest works on ${host}; ${silence}`);
  return guest === before.guest;
}

/** Returns the seconds from the power cut to the guest's first answer on another host. */
async function powerRun(site: Site, seed: number): Promise<number> {
  await site.start();
  await site.runEmbeddedGuest();
  // Cut at any time between two renewals.
  await pause(picker(seed)([0, 400, 800, 1_200, 1_600]));
  const [alpha, cutAtMs] = [site.owner, performance.now()];
  await site.cutPower(alpha);
  const { atMs } = await site.sightings.next(
    "a restart",
    120_000 * site.options.patience,
    ({ host }) => host !== alpha.name,
  );
  const seconds = (atMs - cutAtMs) / 1000;
  site.options.say(`the guest answers on ${site.owner.name} after ${seconds.toFixed(1)} s`);
  await survives(site, () => site.powerOn(alpha));
  return seconds;
}

async function switchRun(site: Site): Promise<void> {
  const { sightings, namespaces, options } = site;
  await site.start();
  await site.runEmbeddedGuest();
  for (const seconds of [9, 9, 9, 20]) {
    options.say(`the switch is away for ${seconds} s`);
    const isSame = await survives(site, async () => {
      await namespaces.interrupt(seconds * 1000 * options.patience);
      // The last lease from before must be over.
      await pause(5_000 * options.patience);
    });
    if (!isSame) throw new Error("the guest has been restarted");
    const wasSuspended = sightings.longestSilenceMs > 1_000;
    if (wasSuspended !== seconds > 12)
      throw new Error(`the guest was ${wasSuspended ? "" : "not "}suspended`);
  }
}

function optionsOf(args: readonly string[]) {
  const number = (value: string) => ({ type: "string", default: value }) as const;
  const { values, positionals } = parseArgs({
    args: [...args],
    allowPositionals: true,
    options: {
      runs: { type: "string" },
      from: number("1"),
      faults: number("2"),
      "at-once": number("3"),
      patience: number("1"),
      built: { type: "boolean", default: false },
    } as const,
  });
  const [kind = "faults"] = positionals as (keyof typeof RUNS)[];
  const texts = [values.runs ?? RUNS[kind], values.from, values.faults, values["at-once"], values.patience];
  const [runs, from, faults, atOnce, patience] = texts.map(Number) as [
    number,
    number,
    number,
    number,
    number,
  ];
  if (!Object.hasOwn(RUNS, kind) || !texts.every((text) => /^[1-9]\d*$/.test(`${text}`)))
    throw new Error(`usage: npm run testnet -- restarts ${RESTARTS_OPTIONS}`);
  if (process.geteuid?.() !== 0)
    throw new Error("these runs need root, for network namespaces and file systems");
  return { kind, runs, from, faults, atOnce, patience, isBuilt: values.built };
}
