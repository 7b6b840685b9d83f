/**
 * `npm run testnet -- xen`: moves PVH and HVM domains with their memory and their disks between nested Xen hosts, while they work and
 * check themselves. See `--help` for the options, and testnet/hosts/xen/README.md for what it shows and what is missing.
 */

import { join } from "node:path";
import { formatDuration } from "../../../node/cli/format.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { StatusLine } from "../../harness/status-line.ts";
import { pause } from "../../harness/waiting.ts";
import { hostsOf } from "../../labs/tour/options.ts";
import { type Dom0, type XenImages, xenImages } from "./dom0-image.ts";
import { ensureFirmware, XEN_CACHE, xenPackages } from "./packages.ts";
import { tellStory } from "./story.ts";
import { XenCluster } from "./xen-cluster.ts";
import { QEMU } from "./xen-host.ts";
import { isJourney, parseXenOptions, RELEASES } from "./xen-options.ts";
import { formatXenRun, summaryOf } from "./xen-report.ts";
import { XenRun } from "./xen-run.ts";
import { hostsFor } from "./xl-guests.ts";

/** For each guest, its host needs this much memory more than the guest has. */
const GUEST_OVERHEAD_MIB = 76;
const LAST_LOGS_MS = 40_000;

async function main(): Promise<boolean> {
  const options = parseXenOptions(process.argv.slice(2));
  const startedAtMs = performance.now();
  const status = new StatusLine(process.stderr);
  const say = (what: string): void => status.update(what);
  const release = options.debian && RELEASES[options.debian];
  const cacheDir = join(XEN_CACHE, release ?? "");
  const packages = await xenPackages(cacheDir, say, release);
  if (options.guests.includes("uefi")) await ensureFirmware(cacheDir, packages);
  const imagesOf = (dom0: Dom0): Promise<XenImages> => xenImages(packages, { cacheDir, say, dom0 });
  const images = await imagesOf(options.dom0 === "debian" ? "debian" : "minimal");
  const firstImages = options.dom0 === "mixed" ? await imagesOf("debian") : undefined;
  let started: XenCluster | undefined;
  const end = async (): Promise<void> => {
    await started?.stop();
    process.exit(130);
  };
  process.once("SIGINT", () => void end());
  // The logs say why a run is late. They are lost if the hosts get the signal too, as they do from the gate.
  process.once("SIGTERM", () => void Promise.race([started?.complain(), pause(LAST_LOGS_MS)]).finally(end));
  const cluster = await XenCluster.start(hostsOf(options), {
    images,
    firstImages,
    qemu: QEMU,
    say,
    guestMemoryMib: (options.memory >> 20) + GUEST_OVERHEAD_MIB,
    guestCount: options.type.length,
    ...(options.volumes && hostsFor(options.guests)),
    hasPvhDom0: options.pvhDom0 === true,
    hasWitness: options.restart === true,
    sendsKernels: isJourney(options),
  });
  started = cluster;
  const runs = options.type.map((type) => new XenRun(cluster, { options, type, say }));
  try {
    const { checks, ...finished } = await tellStory(cluster, runs, { options, say });
    status.end();
    const elapsedMs = Math.round(performance.now() - startedAtMs);
    const hops = runs.flatMap((each) => each.hops).toSorted((a, b) => a.hop - b.hop);
    const summary = summaryOf(hops, { ...finished, checks, elapsedMs, xenVersion: packages.xenVersion });
    if (options.json) process.stdout.write(`${JSON.stringify({ summary })}\n`);
    else process.stdout.write(formatXenRun(hops, summary));
    for (const failure of summary.failed) process.stderr.write(`FAILED ${failure}\n`);
    if (!summary.ok) await cluster.complain();
    else if (!options.json) process.stdout.write(`All checks passed in ${formatDuration(elapsedMs)}.\n`);
    if (options.keep) await new Promise(() => {});
    return summary.ok;
  } catch (error) {
    status.end();
    await cluster.complain();
    if (options.keep) {
      process.stderr.write(`${(error as Error).stack}\n`);
      await new Promise(() => {});
    }
    throw error;
  } finally {
    await cluster.stop();
  }
}

try {
  process.exitCode = (await main()) ? 0 : 1;
} catch (error) {
  process.stderr.write(`xen: ${messageOf(error)}\n`);
  process.exitCode = 1;
}
