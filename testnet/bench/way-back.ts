/**
 * `npm run bench -- way-back`: a guest with much used memory and hardly any disk leaves a host in maintenance, changes
 * 41 % of its memory, and returns. QEMU alone moves the same guest over the same link.
 *
 * The link is the loopback device of a network namespace, shaped by the kernel. So this needs root and `tc`.
 */

import { execFileSync, spawnSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatDuration } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { Cluster, type ClusterHost } from "../harness/cluster.ts";
import { median } from "../harness/figures/statistics.ts";
import { StatusLine } from "../harness/status-line.ts";
import { qemuPackages } from "../hosts/qemu/packages.ts";
import { pauseOf } from "../hosts/qemu/stages.ts";
import { peakBytesOf } from "../labs/cluster/resources.ts";
import { busyImage, makeRound, untilBooted } from "./busy-guest.ts";
import { migrateWithQemu, QEMU_SETTINGS, type QemuCell } from "./busy-qemu.ts";
import { formatSettings } from "./settings.ts";

type Options = { mbit: number; memory: number; rounds: number; json?: boolean };

/** `bytes` is the link's own count. `reportedBytes` is Sojourn's. `daemonBytes`: the data processes' peak so far. */
type Row = {
  way: string;
  totalMs: number;
  bytes: number;
  pauseMs?: number | undefined;
  reportedBytes?: number;
  daemonBytes?: number;
};

const CACHE = join(import.meta.dirname, "../..", ".cache", "qemu");
const INSIDE = "SOJOURN_BENCH_IN_NAMESPACE";
const PATIENCE_MS = 3_600_000;
const [LEAVING, BACK, QEMU] = ["Sojourn, leaving", "Sojourn, back", "QEMU"] as const;

export async function runWayBack(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  if (process.env[INSIDE] === undefined) {
    const again = ["--net", process.execPath, ...process.argv.slice(1)];
    return (
      spawnSync("unshare", again, { stdio: "inherit", env: { ...process.env, [INSIDE]: "1" } }).status === 0
    );
  }
  execFileSync("ip", ["link", "set", "lo", "up"]);
  execFileSync("tc", `qdisc add dev lo root tbf rate ${options.mbit}mbit burst 1m latency 10ms`.split(" "));
  const status = new StatusLine(process.stderr);
  const { executable } = await qemuPackages(CACHE, (what) => status.update(what));
  const folder = await mkdtemp(join(tmpdir(), "sojourn-way-back-"));
  const config = { qemu: { executable, acceleration: "tcg" } };
  // The logs have QEMU's events, with its own times.
  const cluster = await Cluster.start({
    names: ["A", "B"],
    config,
    env: { SOJOURN_LOG: "info" },
  });
  const rows: Row[] = [];
  try {
    const guest = await busyImage(folder, { hotBytes: options.memory, bytesPerSecond: 0, changes: "page" });
    const linkBytesPerSecond = (options.mbit * 1e6) / 8;
    const cell = {
      ...guest,
      folder,
      executable,
      linkBytesPerSecond,
      patienceMs: PATIENCE_MS,
      isShaped: true,
    };
    for (let round = 1; round <= options.rounds; round++) {
      status.update(`round ${round}`, "Sojourn");
      rows.push(...(await thereAndBack(cluster, { ...cell, name: `still-${round}` })));
      status.update(`round ${round}`, "QEMU alone");
      const bytesBefore = carriedBytes();
      rows.push({
        way: QEMU,
        ...(await migrateWithQemu(cell, makeRound)),
        bytes: carriedBytes() - bytesBefore,
      });
    }
  } finally {
    status.end();
    await cluster.stop();
    await rm(folder, { recursive: true, force: true });
  }
  const settings = { sojourn: "its defaults, encrypted", QEMU: QEMU_SETTINGS };
  const ratios = [LEAVING, BACK].map(
    (way) => `${way} / QEMU: ${(medianMs(rows, way) / medianMs(rows, QEMU)).toFixed(2)} of the median time\n`,
  );
  if (options.json) process.stdout.write(`${JSON.stringify({ options, rows, settings })}\n`);
  else process.stdout.write(`${formatTable(COLUMNS, rows)}${ratios.join("")}${formatSettings(settings)}`);
  return true;
}

function parse(argv: readonly string[]): Options {
  return new Command("way-back")
    .description("a guest returns to the host that has kept its memory")
    .option("--mbit <rate>", "of the link", integer({ min: 1 }), 1000)
    .option("--memory <size>", "that the guest uses, up to 2.5GiB", size, 2 * 2 ** 30)
    .option("--rounds <count>", "of both programs", integer({ min: 1 }), 3)
    .option("--json", "print JSON")
    .parse([...argv], { from: "user" })
    .opts<Options>();
}

async function thereAndBack(
  cluster: Cluster,
  { name, image, memoryBytes }: QemuCell & { name: string },
): Promise<Row[]> {
  const [home, away] = [cluster.host("A"), cluster.host("B")];
  const vbds = [{ name: "root", image }];
  const { domain } = await home.call("create", { name, hypervisor: "qemu", memoryBytes, vbds, config: "{}" });
  const consoleOn = (host: ClusterHost): string => join(host.runDir, domain, "console.log");
  const move = async (way: string, source: ClusterHost, destination: ClusterHost): Promise<Row> => {
    const [bytesBefore, sinceMs] = [carriedBytes(), performance.now()];
    const report = await source.call("migrate", { domain, to: destination.name });
    const figures = { totalMs: performance.now() - sinceMs, bytes: carriedBytes() - bytesBefore };
    await makeRound(consoleOn(destination));
    const { pauseMs } = await pauseOf({ source, destination, domain });
    const daemonBytes = Math.max(...[home, away].map((host) => peakBytesOf(host.pids()[1]!)));
    return { way, ...figures, pauseMs, daemonBytes, reportedBytes: report.memoryBytesSent };
  };
  await untilBooted(consoleOn(home));
  await home.call("maintenance", { on: true });
  const leaving = await move(LEAVING, home, away);
  await home.call("maintenance", { on: false });
  const back = await move(BACK, away, home);
  await home.call("destroy", { domain });
  return [leaving, back];
}

function carriedBytes(): number {
  return Number(/lo:\s*(\d+)/.exec(readFileSync("/proc/net/dev", "latin1"))![1]);
}

function medianMs(rows: readonly Row[], way: string): number {
  return median(rows.flatMap((row) => (row.way === way ? row.totalMs : [])));
}

const orDash = (value: number | undefined, format: (value: number) => string): string =>
  value === undefined ? "-" : format(value);

const COLUMNS: readonly Column<Row>[] = [
  { title: "WAY", cell: ({ way }) => way },
  { title: "TIME", align: "right", cell: ({ totalMs }) => formatDuration(totalMs) },
  { title: "ON THE LINK", align: "right", cell: ({ bytes }) => formatSize(bytes) },
  { title: "REPORTED", align: "right", cell: ({ reportedBytes }) => orDash(reportedBytes, formatSize) },
  { title: "PAUSE", align: "right", cell: ({ pauseMs }) => orDash(pauseMs, formatDuration) },
  {
    title: "DATA PROCESS'S PEAK",
    align: "right",
    cell: ({ daemonBytes }) => orDash(daemonBytes, formatSize),
  },
];
