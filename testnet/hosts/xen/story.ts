/** Runs all steps of `npm run testnet -- xen` with its domains, from their first boot to their last. */

import type { Check } from "../../labs/tour/checks.ts";
import { hopsOf } from "../../labs/tour/options.ts";
import { rebootHosts } from "./host-reboots.ts";
import { createNetwork } from "./network.ts";
import { migrateWithXl } from "./plain-xl.ts";
import { restarts } from "./restarts.ts";
import { tryCopy } from "./trials.ts";
import { onVolumes } from "./volumes.ts";
import type { XenCluster } from "./xen-cluster.ts";
import { isJourney, type XenRunOptions } from "./xen-options.ts";
import type { XenSummary } from "./xen-report.ts";
import type { XenRun } from "./xen-run.ts";

/** `--break`, `--reboot`, `--off`, `--power-cut`, `--try` and `--restart` are for the first domain only. */
export async function tellStory(
  cluster: XenCluster,
  runs: readonly XenRun[],
  { options, say }: { options: XenRunOptions; say: (what: string) => void },
): Promise<Pick<XenSummary, "fsck" | "checks" | "plainXl">> {
  if (options.volumes) return { fsck: "not run", checks: await onVolumes(cluster, { options, say }) };
  const [run] = runs as [XenRun];
  const begun: Check[] = [];
  if (options.network) {
    say("the hosts make a network");
    await createNetwork(cluster);
  }
  for (const each of runs) {
    await each.begin();
    begun.push(...(await each.snapshot()));
  }
  const travelled = isJourney(options) ? await journey(runs, options) : { at: options.route[0]!, checks: [] };
  const broken = await breakAll(run, { steps: options.break, start: travelled.at });
  if (options.reboot && options.break.length > 0) broken.checks.push(...(await run.reboot(broken.at)));
  if (options.off) {
    const to = options.route.find((name) => name !== broken.at)!;
    broken.checks.push(...(await run.moveOff({ from: broken.at, to })));
    broken.at = to;
  }
  const cut = options.powerCut ? await powerCut(run, { options, from: broken.at }) : undefined;
  const at = cut?.at ?? broken.at;
  if (options.try) broken.checks.push(...(await tryCopy(cluster, run, { at, say })));
  const restarted = options.restart ? await restarts(cluster, run, { at, say }) : undefined;
  const last = restarted?.at ?? at;
  if (options.hostReboot) broken.checks.push(...(await rebootHosts(cluster, runs, { at: last, say })));
  const finished = await finish(runs, last);
  const to = cluster.hosts.find(({ name }) => name !== last)!.name;
  if (options.besideXl) say(`xl migrates a VM from ${last} to ${to}`);
  const plainXl = options.besideXl ? await migrateWithXl(cluster, { options, from: last, to }) : undefined;
  const parts = [travelled, broken, cut, restarted, finished];
  const checks = [...begun, ...parts.flatMap((part) => part?.checks ?? [])];
  return { fsck: finished.fsck, checks, plainXl };
}

async function journey(
  runs: readonly XenRun[],
  options: XenRunOptions,
): Promise<{ at: string; checks: Check[] }> {
  const hops = hopsOf(options);
  const checks: Check[] = [];
  for (const [index, hop] of hops.entries()) {
    for (const run of runs) {
      const result = await run.hop(hop, { isSlowed: options.busy === true && index === hops.length - 1 });
      if (options.json) process.stdout.write(`${JSON.stringify(result)}\n`);
      if (index === 0 && options.reboot) checks.push(...(await run.reboot(hop.to)));
    }
  }
  const { from, to: at } = hops.at(-1)!;
  if (options.busy) checks.push(...(await runs[0]!.cancelSlowed({ from: at, to: from })));
  return { at, checks };
}

async function finish(
  runs: readonly XenRun[],
  last: string,
): Promise<{ fsck: string; checks: readonly Check[] }> {
  const results = [];
  for (const run of runs) results.push(await run.finish(last));
  return {
    fsck: results.find(({ fsck }) => fsck !== "clean")?.fsck ?? "clean",
    checks: results.flatMap(({ checks }) => checks),
  };
}

async function powerCut(
  run: XenRun,
  { options, from }: { options: XenRunOptions; from: string },
): Promise<{ at: string; checks: Check[] }> {
  const to = options.route.find((name) => name !== from)!;
  const { hop, checks } = await run.powerCut({ from, to });
  if (options.json) process.stdout.write(`${JSON.stringify(hop)}\n`);
  return { at: to, checks };
}

/** Runs the cases one after the other, each from the host where the previous one left the domain. */
async function breakAll(
  run: XenRun,
  { steps, start }: { steps: readonly string[]; start: string },
): Promise<{ at: string; checks: Check[] }> {
  const checks: Check[] = [];
  let at = start;
  for (const step of steps) {
    const result = await run.break(step, at);
    process.stdout.write(`${JSON.stringify(result)}\n`);
    at = result.runsOn;
    checks.push(...result.checks);
  }
  return { at, checks };
}
