/**
 * `npm run bench -- sums`: what checksums cost. Run it on an idle machine, because it counts all bytes on loopback, and
 * with a TMPDIR on a real disk.
 */

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatTable } from "../../node/cli/output.ts";
import { hostPaths } from "../../node/config/host-paths.ts";
import { WasmHypervisor } from "../../node/test-guest/wasm-hypervisor.ts";
import { FileBlockStore } from "../../storage/blocks/file-block-store.ts";
import { occupiedBytes } from "../../storage/files/path-size.ts";
import { NbdClient } from "../../storage/nbd/client.ts";
import { sumsOf } from "../../storage/sums/block-sum.ts";
import { scan } from "../../storage/sums/scan.ts";
import { SumFile } from "../../storage/sums/sum-file.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { type Build, buildPackage } from "../harness/executable.ts";
import { median } from "../harness/figures/statistics.ts";
import { guestIsFilled } from "../harness/guest.ts";
import { pause, until } from "../harness/waiting.ts";
import { costOf, peakBytesOf } from "../labs/cluster/resources.ts";

type Options = { fill: number; rounds: number; before?: string };
type Figures = Record<string, number>;

const MIB = 1 << 20;
const HOUR_MS = 3_600_000;
/** The shortest interval of a replication. */
const EVERY_MS = 10_000;
const domain = "web";

export async function runSums(args: readonly string[]): Promise<boolean> {
  const { fill, rounds, before } = new Command("npm run bench -- sums")
    .option("--fill <size>", "the data on the VM's disk", size, 1024 * MIB)
    .option("--rounds <n>", "the table has the medians of so many runs", integer({ min: 1 }), 3)
    .option("--before <file>", "dist/node/bin.js of another version, to compare with")
    .parse(args, { from: "user" })
    .opts<Options>();
  await buildPackage();
  const [now, earlier]: [Figures[], Figures[]] = [[], []];
  for (let round = 0; round < rounds; round++) {
    now.push({ ...(await withDaemons("built", fill)), ...(await withoutDaemons(fill)) });
    if (before !== undefined) earlier.push(await withDaemons({ executable: resolve(before) }, fill));
    process.stderr.write(`round ${round + 1} of ${rounds}\n`);
  }
  const column = (title: string, runs: readonly Figures[]) => ({
    title,
    align: "right" as const,
    cell: (name: string) => (runs[0]?.[name] === undefined ? "" : spreadOf(runs.map((run) => run[name]!))),
  });
  const columns = [{ title: "", cell: String }, column("before", earlier), column("now", now)];
  process.stdout.write(formatTable(columns, Object.keys(now[0]!)));
  for (const gib of [10, 10 * 1024]) process.stdout.write(await checkOfSparseDisk(gib));
  return true;
}

function spreadOf(values: readonly number[]): string {
  const [middle, least, most] = [median(values), Math.min(...values), Math.max(...values)];
  return `${middle.toFixed(3)} (${least.toFixed(3)} to ${most.toFixed(3)})`;
}

async function withDaemons(build: Build, fillBytes: number): Promise<Figures> {
  const hasSums = build === "built";
  // The default rate limit would only make the run longer.
  const config = hasSums ? { check: { bytesPerSecond: "512MiB" } } : {};
  const cluster = await Cluster.start({ names: ["alpha", "beta"], build, config });
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  const figures: Figures = {};
  const cpu = (): number =>
    [...alpha.pids(), ...beta.pids()].reduce((sum, pid) => sum + costOf(pid).cpuSeconds, 0);
  const measured = async <T>(name: string, work: () => Promise<T>): Promise<T> => {
    const [before, machineBefore, startMs] = [cpu(), machineCpuSeconds(), performance.now()];
    const result = await work();
    figures[`${name}, s`] = (performance.now() - startMs) / 1000;
    figures[`${name}, machine's CPU s`] = machineCpuSeconds() - machineBefore;
    figures[`${name}, daemons' CPU s`] = cpu() - before;
    process.stderr.write(`${hasSums ? "now" : "before"}: ${name}, ${(cpu() - before).toFixed(2)} CPU s\n`);
    return result;
  };
  try {
    const id = await createFilled(alpha, { sizeBytes: fillBytes, fillBytes });
    for (const [name, from, to] of [
      ["first migration", alpha, "beta"],
      ["way back", beta, "alpha"],
    ] as const) {
      const { downtimeMs } = await measured(name, () => from.call("migrate", { domain, to }));
      figures[`${name}, pause ms`] = downtimeMs;
      // The source fetches its sums after the move.
      if (from === alpha) await measured("the second after it", () => pause(1000));
    }
    if (hasSums) await measured("check after the way back", () => untilArrivalIsChecked(alpha));
    await new WasmHypervisor({ runDir: alpha.runDir }).suspend(id);
    await alpha.call("protect", { domain, host: "beta", everyMs: HOUR_MS });
    const first = await pointAfter(alpha, undefined);
    await overwriteQuarter(alpha, fillBytes);
    // The next point is due one interval from now.
    const nearlyDue = pause(EVERY_MS - 100);
    await alpha.call("protect", { domain, host: "beta", everyMs: EVERY_MS });
    await nearlyDue;
    await measured("point of a quarter of the data", () => pointAfter(alpha, first));
    if (!hasSums) return figures;
    const before = loopbackBytes();
    await measured("sojourn check", () => checkSound(alpha));
    figures["sojourn check, sent, % of the data"] = (100 * (loopbackBytes() - before)) / fillBytes;
    figures["space of the sums, % of the data"] =
      (100 * occupiedBytes(hostPaths(beta.dataDir).sums(id, "root"))) / fillBytes;
    return figures;
  } finally {
    await cluster.stop();
  }
}

/** Returns a line with the time and memory that the daemons need to check a disk with 16 MiB of data. */
async function checkOfSparseDisk(gib: number): Promise<string> {
  const cluster = await Cluster.start({ names: ["alpha", "beta"], build: "built" });
  const alpha = cluster.host("alpha");
  try {
    await createFilled(alpha, { sizeBytes: gib * 2 ** 30, fillBytes: 16 * MIB });
    // A first recovery point would compare all holes by hashes, which takes far longer.
    await alpha.call("migrate", { domain, to: "beta" });
    const startMs = performance.now();
    await checkSound(alpha);
    const seconds = ((performance.now() - startMs) / 1000).toFixed(1);
    const peakBytes = Math.max(...cluster.hosts.flatMap((host) => host.pids()).map(peakBytesOf));
    return `sojourn check of ${gib} GiB, sparse: ${seconds} s; largest process ${Math.round(peakBytes / MIB)} MiB\n`;
  } finally {
    await cluster.stop();
  }
}

/** Returns the VM's id. Its guest is idle, because the daemon's work for a busy one would count too. */
async function createFilled(
  host: ClusterHost,
  { sizeBytes, fillBytes }: { sizeBytes: number; fillBytes: number },
): Promise<string> {
  const created = await host.call("create", {
    name: domain,
    hypervisor: "wasm",
    memoryBytes: 64 * MIB,
    vbds: [{ name: "root", sizeBytes }],
    config: JSON.stringify({ workload: "idle", fillBytes, touchedMemoryBytes: MIB }),
  });
  await guestIsFilled(host, { domain, onFigures: () => undefined });
  return created.domain;
}

async function checkSound(host: ClusterHost): Promise<void> {
  const { ok, copies } = await host.call("check", { domain });
  if (!ok || !copies.some(({ comparedBytes }) => comparedBytes))
    throw new Error(`the check has failed: ${JSON.stringify(copies)}`);
}

/** No check begins if the move itself has read the whole copy. */
async function untilArrivalIsChecked(owner: ClusterHost): Promise<void> {
  do await pause(250);
  while ((await owner.call("checks", {})).some(({ checkedAt, problem }) => !checkedAt && !problem));
}

/** Waits for another point than `last`, and returns its name. */
function pointAfter(owner: ClusterHost, last: string | undefined): Promise<string> {
  return until("a recovery point", async () => {
    // Ask seldom: the answers count as CPU time.
    await pause(250);
    const name = (await owner.call("points", { domain }))[0]?.point?.name;
    return name === last ? undefined : name;
  });
}

/** Returns the busy time of all cores, as a second count beside that of the daemons. */
function machineCpuSeconds(): number {
  const [user, nice, system, _idle, _waiting, irq, softIrq] = readFileSync("/proc/stat", "latin1")
    .match(/\d+/g)!
    .map(Number);
  return (user! + nice! + system! + irq! + softIrq!) / 100;
}

/** Writes in place of the suspended guest, so that each run's point has the same blocks. */
async function overwriteQuarter(owner: ClusterHost, fillBytes: number): Promise<void> {
  const { vbdFiles } = await owner.call("show", { domain });
  const exportName = new URL(vbdFiles![0]!.uri!).pathname.slice(1).replace(/-read$/, "");
  const client = await NbdClient.connect({ unixPath: hostPaths(owner.dataDir).nbdSocket }, { exportName });
  const length = 64 << 10;
  for (let offset = 0; offset < fillBytes; offset += 4 * length)
    await client.write(offset, randomBytes(length));
  await client.disconnect();
}

function loopbackBytes(): number {
  return Number(/\blo:\s*(\d+)/.exec(readFileSync("/proc/net/dev", "latin1"))![1]);
}

/** Uses a sparse disk of 10 TiB. */
async function withoutDaemons(fillBytes: number): Promise<Figures> {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-sums-"));
  const [path, sizeBytes] = [join(folder, "disk"), 10 * 2 ** 40];
  const file = FileBlockStore.create(path, { sizeBytes });
  const sums = SumFile.create(`${path}.sums`, { sizeBytes, isZero: true });
  const secondsOf = async (work: () => unknown): Promise<number> => {
    const startMs = performance.now();
    await work();
    return (performance.now() - startMs) / 1000;
  };
  try {
    const [data, count] = [randomBytes(2 * MIB), Math.ceil(fillBytes / (2 * MIB))];
    let summing = 0;
    for (let piece = 0; piece < count; piece++) {
      await file.write(piece * data.length, data);
      summing += await secondsOf(() => sums.set(piece * 512, sumsOf(data)));
    }
    await file.flush();
    const dd = () =>
      execFileSync("dd", [
        `if=${path}`,
        "of=/dev/null",
        "iflag=direct",
        "bs=2M",
        `count=${count}`,
        "status=none",
      ]);
    // The first reader of new data may be slower.
    dd();
    const rssBytes = process.memoryUsage.rss();
    const [byDd, byScan] = [await secondsOf(dd), await secondsOf(() => scan(path, sums))];
    return {
      "summing all data once, CPU s": summing,
      "dd, GB/s": fillBytes / byDd / 1e9,
      "local check, speed of dd": byDd / byScan,
      "local check of 10 TiB, more memory, MiB": (process.memoryUsage.rss() - rssBytes) / MIB,
    };
  } finally {
    await Promise.all([file.close(), sums.close()]);
    rmSync(folder, { recursive: true });
  }
}
