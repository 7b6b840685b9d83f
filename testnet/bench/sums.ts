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
import { costOf } from "../cluster/resources.ts";
import { Cluster, type ClusterHost } from "../cluster.ts";
import { type Build, buildPackage, sojournJson } from "../executable.ts";
import { guestIsFilled } from "../guest.ts";
import { median } from "../statistics.ts";
import { pause } from "../waiting.ts";

type Options = { fill: number; rounds: number; before?: string };
type Figures = Record<string, number>;

const MIB = 1 << 20;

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
  }
  const column = (title: string, runs: readonly Figures[]) => ({
    title,
    align: "right" as const,
    cell: (name: string) =>
      runs[0]?.[name] === undefined ? "" : median(runs.map((run) => run[name]!)).toFixed(3),
  });
  const columns = [{ title: "", cell: String }, column("before", earlier), column("now", now)];
  process.stdout.write(formatTable(columns, Object.keys(now[0]!)));
  return true;
}

async function withDaemons(build: Build, fillBytes: number): Promise<Figures> {
  const cluster = await Cluster.start({ names: ["alpha", "beta"], build });
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  const figures: Figures = {};
  const type = (host: ClusterHost, ...args: string[]) =>
    sojournJson([...args, "--address", host.socketPath], { build });
  const cpu = (): number =>
    [...alpha.pids(), ...beta.pids()].reduce((sum, pid) => sum + costOf(pid).cpuSeconds, 0);
  const measured = async <T>(name: string, work: () => Promise<T>): Promise<T> => {
    const before = cpu();
    const result = await work();
    figures[`${name}, CPU s`] = cpu() - before;
    return result;
  };
  const untilIdle = async (): Promise<void> => {
    for (let before = 0; cpu() - before > 0.15; await pause(1000)) before = cpu();
  };
  try {
    const { domain: id } = await alpha.call("create", {
      name: "web",
      hypervisor: "wasm",
      memoryBytes: 64 * MIB,
      vbds: [{ name: "root", sizeBytes: fillBytes }],
      config: JSON.stringify({ workload: "web", fillBytes, touchedMemoryBytes: MIB }),
    });
    await guestIsFilled(alpha, { domain: "web", onFigures: () => undefined });
    for (const [name, from, to] of [
      ["first migration", alpha, "beta"],
      ["way back", beta, "alpha"],
    ] as const) {
      const { downtimeMs } = await measured(name, () => type(from, "migrate", "web", to));
      figures[`${name}, pause ms`] = Number(downtimeMs);
      await measured(`${name}, afterwards until idle`, untilIdle);
    }
    await new WasmHypervisor({ runDir: alpha.runDir }).suspend(id);
    await type(alpha, "protect", "web", "--on", "beta", "--every", "10s");
    await untilPoint(alpha);
    await overwriteQuarter(alpha, fillBytes);
    await measured("point of a quarter of the data", () => untilPoint(alpha));
    if (build !== "built") return figures;
    const before = loopbackBytes();
    await measured("sojourn check", () => type(alpha, "check", "web"));
    figures["sojourn check, sent, % of the data"] = (100 * (loopbackBytes() - before)) / fillBytes;
    figures["space of the sums, % of the data"] =
      (100 * occupiedBytes(hostPaths(beta.dataDir).sums(id, "root"))) / fillBytes;
    return figures;
  } finally {
    await cluster.stop();
  }
}

async function untilPoint(owner: ClusterHost): Promise<void> {
  for (const sinceMs = Date.now(); ; await pause(500)) {
    const [replica] = await owner.call("points", { domain: "web" });
    if (Date.parse(replica?.point?.at ?? "") > sinceMs) return;
  }
}

/** Writes in place of the suspended guest, so that each run's point has the same blocks. */
async function overwriteQuarter(owner: ClusterHost, fillBytes: number): Promise<void> {
  const { vbdFiles } = await owner.call("show", { domain: "web" });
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
