/**
 * `npm run bench -- sizes`: the same scattered data in disks of several sizes, under QEMU. Each step should cost what the
 * data and the changes cost, whatever the disk's size.
 */

import { randomBytes } from "node:crypto";
import { open } from "node:fs/promises";
import { join } from "node:path";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { qemuImg } from "../../node/system/run.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { sojournJson } from "../harness/executable.ts";
import { pause, until } from "../harness/waiting.ts";
import { assembleSector } from "../hosts/qemu/boot-sector.ts";
import { qemuPackages } from "../hosts/qemu/packages.ts";
import { type Check, check } from "../labs/tour/checks.ts";
import { serialWriter } from "../labs/week/writers.ts";
import { type Cost, costOf } from "./cluster-cost.ts";

type Options = { sizes: number[]; pieces: number; json?: boolean };
type Row = Cost & { step: string; sizeBytes: number };
type Measure = (step: string, work: () => Promise<unknown>) => Promise<void>;

const QEMU_CACHE = join(import.meta.dirname, "..", "..", ".cache", "qemu");
const DOMAIN = "web";
const SIZES = "40GiB,400GiB,4TiB";
const DATA_BYTES = 256 << 20;
/** Before each step, the guest writes this many blocks, each in a region of its own. */
const CHANGES = { count: 32, everyBlocks: 2048 };
const INTERVAL_MS = { shortest: 10_000, long: 3_600_000 };
/** Limits for a step with the next larger disk. The slack covers idle work and late garbage collections. */
const GROWTH_MAX = { cpuFactor: 2, cpuSlackSeconds: 0.5, memorySlackBytes: 32 << 20 };

export async function runSizes(argv: readonly string[]): Promise<boolean> {
  const { sizes, pieces, json } = parse(argv);
  const say = (what: string): void => void process.stderr.write(`${what}\n`);
  const { executable } = await qemuPackages(QEMU_CACHE, say);
  const runs: Row[][] = [];
  for (const sizeBytes of sizes.toSorted((a, b) => a - b)) {
    const rows: Row[] = [];
    const config = { check: { everyMs: 0 }, qemu: { executable, acceleration: "tcg" } };
    const cluster = await Cluster.start({ names: ["A", "B", "C"], links: "data", config });
    try {
      const path = join(cluster.folder, "web.raw");
      await makeDisk(path, { sizeBytes, pieces });
      await takeSteps(cluster, path, async (step, work) => {
        const row = { step, sizeBytes, ...(await costOf(cluster, work)) };
        rows.push(row);
        say(COLUMNS.map(({ cell }) => cell(row)).join("  "));
      });
    } finally {
      await cluster.stop();
    }
    runs.push(rows);
  }
  const rows = runs[0]!.flatMap((_, step) => runs.map((run) => run[step]!));
  const checks = runs.slice(1).flatMap((larger, index) => compare(runs[index]!, larger));
  const lines = checks.map(({ ok, name, detail }) => `${ok ? "ok" : "FAILED"}: ${name}: ${detail}\n`);
  process.stdout.write(
    json ? `${JSON.stringify({ rows, checks })}\n` : formatTable(COLUMNS, rows) + lines.join(""),
  );
  return checks.every(({ ok }) => ok);
}

async function makeDisk(
  path: string,
  { sizeBytes, pieces }: { sizeBytes: number; pieces: number },
): Promise<void> {
  const shareOf = (bytes: number): number => Math.floor(bytes / pieces / BLOCK_SIZE_BYTES) * BLOCK_SIZE_BYTES;
  await using file = await open(path, "wx");
  // The guest reports its sectors in 32 bits, and a multiple of 2 TiB would look like an error.
  await file.truncate(sizeBytes + BLOCK_SIZE_BYTES);
  for (let piece = 0; piece < pieces; piece++)
    await file.write(randomBytes(shareOf(DATA_BYTES)), { position: piece * shareOf(sizeBytes) });
  await file.write(await assembleSector(join(import.meta.dirname, "..", "labs", "week", "boot-sector.S")), {
    position: 0,
  });
  await file.sync();
}

/** Throws if a copy differs from the disk. */
async function takeSteps(cluster: Cluster, path: string, measure: Measure): Promise<void> {
  const [home, keeper, away] = [cluster.host("A"), cluster.host("B"), cluster.host("C")];
  const machine = { hypervisor: "qemu", config: "{}", memoryBytes: 32 << 20, vbds: [{ name: "root", path }] };
  const { domain } = await home.call("create", { name: DOMAIN, ...machine });
  const folder = join(cluster.folder, "backup");
  const backUp = (): Promise<unknown> =>
    sojournJson(["backup", DOMAIN, "--to", folder, "--address", home.socketPath], {});
  const verify = (copy: string): Promise<string> =>
    qemuImg(["compare", "-U", "-f", "raw", "-F", "raw", path, copy]);
  let stamp = 0;
  const step = async (name: string, work: () => Promise<unknown>, host = home): Promise<void> => {
    await writeChanges(new DomainFolder({ runDir: host.runDir, id: domain }), ++stamp);
    await measure(name, work);
  };

  await step("protect", () => takePoint(home, keeper));
  await step("first backup", backUp);
  await untilPointIsDue(home);
  await step("point", () => takePoint(home, keeper));
  await step("stop, start, point", async () => {
    await home.call("stop", { domain });
    await home.call("start", { domain });
    await takePoint(home, keeper);
  });
  await verify(await fileOn(keeper));
  await home.call("unprotect", { domain });
  await step("next backup", backUp);
  await verify(join(folder, "root.raw"));
  await step("move", () => home.call("migrate", { domain, to: away.name }));
  await step("way back", () => away.call("migrate", { domain, to: home.name }), away);
  await verify(await fileOn(away));
}

async function writeChanges(folder: DomainFolder, stamp: number): Promise<void> {
  const writer = await serialWriter(folder);
  try {
    // The guest's code and its table are in the first two blocks.
    for (let change = 0; change < CHANGES.count; change++)
      await writer.write("root", 1 + stamp + change * CHANGES.everyBlocks, Uint32Array.of(stamp));
  } finally {
    writer.close();
  }
}

async function takePoint(owner: ClusterHost, keeper: ClusterHost): Promise<void> {
  const askedMs = Date.now();
  const replica = { domain: DOMAIN, host: keeper.name };
  const isFirst = (await lastPointMs(owner)) === 0;
  await owner.call("protect", { ...replica, everyMs: isFirst ? INTERVAL_MS.long : INTERVAL_MS.shortest });
  await until("a point", async () => (await lastPointMs(owner)) >= askedMs, {
    everyMs: 500,
    timeoutMs: INTERVAL_MS.long,
  });
  await owner.call("protect", { ...replica, everyMs: INTERVAL_MS.long });
}

async function untilPointIsDue(owner: ClusterHost): Promise<void> {
  await pause(Math.max(0, (await lastPointMs(owner)) + INTERVAL_MS.shortest - Date.now()));
}

/** Returns 0 before the first point. */
async function lastPointMs(owner: ClusterHost): Promise<number> {
  const replica = (await owner.call("show", { domain: DOMAIN })).protection?.[0];
  return replica?.point === undefined ? 0 : Date.parse(replica.point.at);
}

async function fileOn(host: ClusterHost): Promise<string> {
  return (await host.call("show", { domain: DOMAIN })).vbdFiles![0]!.path;
}

function compare(smaller: readonly Row[], larger: readonly Row[]): Check[] {
  const { cpuFactor, cpuSlackSeconds, memorySlackBytes } = GROWTH_MAX;
  const title = `from ${formatSize(smaller[0]!.sizeBytes)} to ${formatSize(larger[0]!.sizeBytes)}`;
  const costly = larger.filter(
    ({ cpuSeconds }, step) => cpuSeconds > cpuFactor * smaller[step]!.cpuSeconds + cpuSlackSeconds,
  );
  const peakOf = (rows: readonly Row[]): number => Math.max(...rows.map(({ peakBytes }) => peakBytes));
  const [before, after] = [peakOf(smaller), peakOf(larger)];
  return [
    check(
      `${title}, the CPU time at most doubles`,
      costly.length === 0,
      costly.map(({ step }) => `not for ${step}`).join("; ") || "in each step",
    ),
    check(
      `${title}, no daemon grows`,
      after <= before + memorySlackBytes,
      `${formatSize(before)}, then ${formatSize(after)}`,
    ),
  ];
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "STEP", cell: ({ step }) => step },
  { title: "DISK", align: "right", cell: ({ sizeBytes }) => formatSize(sizeBytes) },
  { title: "READ", align: "right", cell: ({ readBytes }) => formatSize(readBytes) },
  { title: "SENT", align: "right", cell: ({ sentBytes }) => formatSize(sentBytes) },
  { title: "CPU S", align: "right", cell: ({ cpuSeconds }) => cpuSeconds.toFixed(1) },
  { title: "PEAK MEMORY", align: "right", cell: ({ peakBytes }) => formatSize(peakBytes) },
];

function parse(argv: readonly string[]): Options {
  const sizesOf = (text: string): number[] => text.split(",").map(size);
  return new Command("sizes")
    .option("--sizes <list>", "of the disks, each ten times the last", sizesOf, sizesOf(SIZES))
    .option("--pieces <n>", "in how many pieces the data lies", integer({ min: 1, max: 32_768 }), 128)
    .option("--json", "print the figures as JSON")
    .parse(argv, { from: "user" })
    .opts<Options>();
}
