/**
 * `npm run testnet -- qemu`: moves a real Linux with its memory and its disks between three daemons, while it works and checks
 * itself. See `--help` and testnet/README.md.
 */

import { join } from "node:path";
import { formatDuration } from "../../../node/cli/format.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Cluster } from "../../harness/cluster.ts";
import { complain } from "../../harness/complaints.ts";
import { GrowthWatch } from "../../harness/figures/growth.ts";
import type { PauseReport } from "../../harness/figures/pause-stages.ts";
import { StatusLine } from "../../harness/status-line.ts";
import { hostsOf } from "../../labs/tour/options.ts";
import { BeatListener } from "./beat-listener.ts";
import { makeDisks } from "./guest-disk.ts";
import { GuestJourney, guestConfig } from "./guest-journey.ts";
import { type MemoryHop, PlainGuest } from "./plain-guest.ts";
import { guestParts, startQemuCluster } from "./qemu-cluster.ts";
import { parseQemuOptions, type QemuRunOptions, qemuHopsOf } from "./qemu-options.ts";
import { type Baseline, formatQemuRun, type QemuHop, summaryOf } from "./qemu-report.ts";
import { SharedGuest } from "./shared-guest.ts";
import { tlsArguments } from "./tls-keys.ts";

type Travels = {
  hops: readonly QemuHop[];
  baseline: Baseline | undefined;
  end: Awaited<ReturnType<GuestJourney["finish"]>>;
};

/**
 * Boots the guest, moves it along its route, and shuts it down. With --baseline, two other guests move without their
 * disks: Sojourn moves one of them, and QEMU alone the other.
 */
async function travel(
  options: QemuRunOptions,
  deps: {
    cluster: Cluster;
    status: StatusLine;
    beats: BeatListener;
    beatPath: string;
    plain: PlainParts;
  },
): Promise<Travels> {
  const journey = new GuestJourney(deps.cluster, { ...deps, options });
  const hops = qemuHopsOf(options);
  const growth = new GrowthWatch(deps.cluster.hosts);
  const ring = options.route.length - 1;
  let plain: PlainGuest | undefined;
  let shared: SharedGuest | undefined;
  const baseline = { plain: [] as MemoryHop[], encrypted: [] as MemoryHop[], shared: [] as PauseReport[] };
  try {
    if (options.baseline) {
      deps.status.update("the guest without us boots");
      plain = await bootPlain(options, deps.plain);
      plain.rest();
      shared = await SharedGuest.boot(deps.cluster, { options, beatPath: deps.plain.beatPath });
      shared.rest();
    }
    await journey.begin(deps.beatPath);
    for (const hop of hops) {
      const result = await journey.hop(hop);
      if (options.json) process.stdout.write(`${JSON.stringify(result)}\n`);
      if (result.hop % ring === 0) growth.look();
      if (plain === undefined || shared === undefined) continue;
      // Only one guest runs at a time, so that none takes the processors from another.
      journey.rest();
      const turn = `${baseline.plain.length + 1} of ${hops.length}`;
      deps.status.update(`a guest leaves its disks where they are, ${turn}`);
      shared.wake();
      baseline.shared.push(await shared.hop(hop));
      shared.rest();
      deps.status.update(`QEMU alone migrates a guest's memory, ${turn}`);
      plain.wake();
      await plain.awaitStatus();
      baseline.plain.push(await plain.migrateMemory());
      await plain.awaitStatus();
      baseline.encrypted.push(await plain.migrateMemory({ isEncrypted: true }));
      await plain.awaitStatus();
      plain.rest();
      journey.wake();
    }
    const end = await journey.finish(hops.at(-1)!.to);
    end.checks.push(...growth.checks());
    return { hops: journey.hops, baseline: plain && baseline, end };
  } finally {
    journey.close();
    await plain?.end();
  }
}

type PlainParts = { folder: string; beatPath: string; executable: string; kernelFolder: string };

async function bootPlain(
  options: QemuRunOptions,
  { folder, beatPath, executable, kernelFolder }: PlainParts,
): Promise<PlainGuest> {
  const vbds = await makeDisks(folder, options);
  return PlainGuest.boot({
    folder,
    executable,
    kernelFolder,
    vbds,
    arguments: await tlsArguments(join(folder, "tls")),
    acceleration: options.accel,
    memoryBytes: options.memory,
    config: guestConfig(options, beatPath),
  });
}

async function main(): Promise<boolean> {
  const options = parseQemuOptions(process.argv.slice(2));
  const startedAtMs = performance.now();
  const isSilent = options.json === true && !process.stderr.isTTY;
  const status = new StatusLine(isSilent ? { write: () => true } : process.stderr);
  const deps = await guestParts((what) => status.update(what));
  const { packages } = deps;
  status.update("starting the daemons");
  const cluster = await startQemuCluster(hostsOf(options), deps, {
    acceleration: options.accel,
    extraArguments: options.baseline === true,
  });
  const beatPath = join(cluster.folder, "net");
  const beats = await BeatListener.listen(beatPath);
  const plainBeatPath = join(cluster.folder, "plain-net");
  const plainBeats = await BeatListener.listen(plainBeatPath);
  try {
    const plain: PlainParts = {
      folder: join(cluster.folder, "plain"),
      beatPath: plainBeatPath,
      executable: packages.executable,
      kernelFolder: join(cluster.hosts[0]!.dataDir, "kernels"),
    };
    const { hops, baseline, end } = await travel(options, { cluster, status, beats, beatPath, plain });
    status.end();
    const elapsedMs = Math.round(performance.now() - startedAtMs);
    const summary = summaryOf(hops, {
      ...end,
      elapsedMs,
      qemuVersion: packages.version,
      ...(baseline && { baseline }),
    });
    if (options.json) process.stdout.write(`${JSON.stringify({ summary })}\n`);
    else process.stdout.write(formatQemuRun(hops, summary));
    for (const failure of summary.failed) process.stderr.write(`FAILED ${failure}\n`);
    if (!summary.ok) await complain(cluster);
    else if (!options.json) process.stdout.write(`All checks passed in ${formatDuration(elapsedMs)}.\n`);
    return summary.ok;
  } catch (error) {
    status.end();
    await complain(cluster);
    throw error;
  } finally {
    await beats.stop();
    await plainBeats.stop();
    if (options.keep) cluster.keep();
    else await cluster.stop();
  }
}

try {
  process.exitCode = (await main()) ? 0 : 1;
} catch (error) {
  process.stderr.write(`qemu: ${messageOf(error)}\n`);
  process.exitCode = 1;
}
