/**
 * `npm run bench -- busy`: migrates guests that rewrite their memory at several multiples of the link's rate, with
 * Sojourn's defaults and with QEMU's `auto-converge` and XBZRLE. A guest rewrites what the link carries in three seconds.
 */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Command, InvalidArgumentError, Option } from "commander";
import { duration } from "../../node/cli/arguments.ts";
import { formatDuration, formatPercent } from "../../node/cli/format.ts";
import { type Column, formatTable } from "../../node/cli/output.ts";
import { formatProgress } from "../../node/cli/progress.ts";
import { formatSize } from "../../node/system/sizes.ts";
import { messageOf } from "../../protocol/errors.ts";
import { Cluster } from "../harness/cluster.ts";
import { StatusLine } from "../harness/status-line.ts";
import { qemuPackages } from "../hosts/qemu/packages.ts";
import { pauseOf } from "../hosts/qemu/stages.ts";
import { type BusyWork, busyImage, roundsPerSecondOf, untilBooted, untilChecked } from "./busy-guest.ts";
import { type BusyResult, migrateWithQemu, QEMU_SETTINGS, type QemuCell } from "./busy-qemu.ts";
import { formatSettings } from "./settings.ts";

type Options = {
  mbit: number[];
  times: number[];
  changes?: BusyWork["changes"];
  only?: "sojourn" | "qemu";
  patience: number;
  json?: boolean;
};
type Cell = { mbit: number; times: number; changes: BusyWork["changes"] };
/**
 * `timesReached`: the rate at which the guest really wrote before its migration, as a multiple of the link's.
 * `reportedMs`: the pause by Sojourn's own report, while `pauseMs` is by QEMU's clock.
 */
type SojournResult = BusyResult & { timesReached: number; reportedMs?: number };
type Row = Cell & { sojourn?: SojournResult; qemu?: BusyResult };

const HOT_SECONDS = 3;
const PAUSE_MS_MAX = 1_000;
const CACHE = join(import.meta.dirname, "../..", ".cache", "qemu");

export async function runBusy(argv: readonly string[]): Promise<boolean> {
  const options = parse(argv);
  const status = new StatusLine(process.stderr);
  const { executable } = await qemuPackages(CACHE, (what) => status.update(what));
  const folder = await mkdtemp(join(tmpdir(), "sojourn-busy-"));
  const config = { qemu: { executable, acceleration: "tcg" } };
  // The logs have QEMU's events, with its own times.
  const hosts = { names: ["A", "B"], links: "data", config, env: { SOJOURN_LOG: "info" } } as const;
  const cluster = options.only === "qemu" ? undefined : await Cluster.start(hosts);
  const rows: Row[] = [];
  try {
    for (const cell of cellsOf(options)) {
      const say = (what: string): void =>
        status.update(`${cell.mbit} Mbit/s, ${cell.changes}, ${cell.times}×`, what);
      const linkBytesPerSecond = (cell.mbit * 1e6) / 8;
      const work = {
        ...cell,
        hotBytes: HOT_SECONDS * linkBytesPerSecond,
        bytesPerSecond: cell.times * linkBytesPerSecond,
      };
      const stage = {
        folder,
        executable,
        linkBytesPerSecond,
        patienceMs: options.patience,
        ...(await busyImage(folder, work)),
      };
      const row: Row = { ...cell };
      if (cluster !== undefined)
        row.sojourn = await migrateWithSojourn(cluster, { ...stage, name: `busy-${rows.length}`, say });
      say("QEMU alone");
      if (options.only !== "sojourn") row.qemu = await migrateWithQemu(stage);
      rows.push(row);
    }
  } finally {
    status.end();
    await cluster?.stop();
    await rm(folder, { recursive: true, force: true });
    const settings = { sojourn: "its defaults, encrypted", QEMU: QEMU_SETTINGS };
    if (options.json) process.stdout.write(`${JSON.stringify({ options, rows, settings })}\n`);
    else process.stdout.write(`${formatTable(COLUMNS, rows)}\n${formatSettings(settings)}`);
  }
  // Each guest arrives with a short pause, or stays without having been frozen.
  return rows.every(({ sojourn }) => {
    return (
      sojourn === undefined ||
      (sojourn.pauseMs ?? Infinity) < PAUSE_MS_MAX ||
      sojourn.note?.includes("was not frozen")
    );
  });
}

function parse(argv: readonly string[]): Options {
  return new Command("busy")
    .description("guests that write memory faster than the link carries it")
    .option("--mbit <rates>", "of the link, with commas between", numbers, [20, 1000])
    .option("--times <factors>", "the guest's rate as a multiple of the link's", numbers, [0.5, 2, 10])
    .addOption(new Option("--changes <what>", "of each page; by default both").choices(["page", "8 bytes"]))
    .addOption(new Option("--only <who>", "by default both").choices(["sojourn", "qemu"]))
    .option("--patience <duration>", "a migration is cancelled after this time", duration, 120_000)
    .option("--json", "print JSON")
    .parse([...argv], { from: "user" })
    .opts<Options>();
}

function numbers(text: string): number[] {
  const values = text.split(",").map(Number);
  if (values.every((value) => value > 0 && Number.isFinite(value))) return values;
  throw new InvalidArgumentError("It must be positive numbers with commas between.");
}

function cellsOf({ mbit: rates, times: factors, changes: only }: Options): Cell[] {
  const kinds = only === undefined ? (["page", "8 bytes"] as const) : [only];
  return rates.flatMap((mbit) =>
    kinds.flatMap((changes) => factors.map((times) => ({ mbit, changes, times }))),
  );
}

async function migrateWithSojourn(
  cluster: Cluster,
  {
    name,
    image,
    memoryBytes,
    linkBytesPerSecond,
    patienceMs,
    say,
  }: QemuCell & { name: string; say(what: string): void },
): Promise<SojournResult> {
  const [from, to] = [cluster.host("A"), cluster.host("B")];
  const { domain } = await from.call("create", {
    name,
    hypervisor: "qemu",
    memoryBytes,
    vbds: [{ name: "root", image }],
    config: "{}",
  });
  await untilBooted(join(from.runDir, domain, "console.log"));
  const timesReached = HOT_SECONDS * (await roundsPerSecondOf(join(from.runDir, domain, "console.log")));
  for (const { data } of cluster.links) data.limit(linkBytesPerSecond);
  const sentBytes = (): number => cluster.links.reduce((sum, { data }) => sum + data.bytes().sent, 0);
  const [bytesBefore, sinceMs] = [sentBytes(), performance.now()];
  let cpuShare = 1;
  // Ignore the error: the migration has just ended.
  const patience = setTimeout(() => from.call("cancel", { domain }).catch(() => undefined), patienceMs);
  const [moved] = await Promise.allSettled([
    from.call(
      "migrate",
      { domain, to: "B" },
      {
        onEvent: (progress) => {
          cpuShare = Math.min(cpuShare, progress.memoryPass?.cpuShare ?? 1);
          say(formatProgress(progress));
        },
      },
    ),
  ]);
  clearTimeout(patience);
  const figures = {
    totalMs: performance.now() - sinceMs,
    bytes: sentBytes() - bytesBefore,
    cpuShare,
    timesReached,
  };
  const host = moved.status === "fulfilled" ? to : from;
  await untilChecked(join(host.runDir, domain, "console.log"));
  await host.call("destroy", { domain });
  if (moved.status === "rejected") return { ...figures, note: messageOf(moved.reason) };
  const { pauseMs } = await pauseOf({ source: from, destination: to, domain });
  const { downtimeMs: reportedMs, slowed } = moved.value;
  return { ...figures, pauseMs, reportedMs, cpuShare: slowed?.cpuShare ?? 1 };
}

function columnsOf(who: "sojourn" | "qemu"): Column<Row>[] {
  const column = (title: string, text: (result: BusyResult) => string): Column<Row> => ({
    title,
    align: "right",
    cell: (row) => (row[who] === undefined ? "-" : text(row[who])),
  });
  return [
    column(`${who.toUpperCase()}: PAUSE`, ({ pauseMs }) =>
      pauseMs === undefined ? "stays" : formatDuration(pauseMs),
    ),
    column("TIME", ({ totalMs }) => formatDuration(totalMs)),
    column("SENT", ({ bytes }) => formatSize(bytes)),
    column("CPU LEFT", ({ cpuShare }) => formatPercent(cpuShare)),
  ];
}

const COLUMNS: readonly Column<Row>[] = [
  { title: "MBIT/S", align: "right", cell: ({ mbit }) => `${mbit}` },
  { title: "CHANGES", cell: ({ changes }) => changes },
  { title: "RATE", align: "right", cell: ({ times }) => `${times}×` },
  {
    title: "REACHED",
    align: "right",
    cell: ({ sojourn }) => (sojourn ? `${sojourn.timesReached.toFixed(1)}×` : "-"),
  },
  ...columnsOf("sojourn"),
  {
    title: "REPORTED",
    align: "right",
    cell: ({ sojourn }) => (sojourn?.reportedMs === undefined ? "-" : formatDuration(sojourn.reportedMs)),
  },
  ...columnsOf("qemu"),
  { title: "NOTE", cell: ({ sojourn }) => sojourn?.note ?? "" },
];
