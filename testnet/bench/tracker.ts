/**
 * `npm run bench -- tracker`: how much the kernel's write tracker slows a disk, measured with fio. The disk is a
 * partition of a loop device in memory, where a request takes microseconds: the worst case for the tracker.
 */

import { execFile, execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtemp, rm, truncate, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import { Command } from "commander";
import { integer, size } from "../../node/cli/arguments.ts";
import { formatTable } from "../../node/cli/output.ts";
import { BPF_FOLDER, WriteTracker } from "../../node/hypervisors/kernel/write-tracker.ts";
import { isInstalled } from "../harness/is-installed.ts";
import { StatusLine } from "../harness/status-line.ts";
import { COLUMNS, rowOf } from "./tracker-report.ts";
import type { Turns } from "./tracker-turns.ts";

type Options = { seconds: number; turnMs: number; size: number; folder: string; json?: boolean };
type Job = { job: string; fio: readonly string[] };

const JOBS: readonly Job[] = [
  { job: "4k random write QD1", fio: ["--rw=randwrite", "--bs=4k", "--iodepth=1"] },
  { job: "4k random write QD16", fio: ["--rw=randwrite", "--bs=4k", "--iodepth=16"] },
  { job: "4k random read QD16", fio: ["--rw=randread", "--bs=4k", "--iodepth=16"] },
  { job: "1M sequential write QD4", fio: ["--rw=write", "--bs=1M", "--iodepth=4"] },
];
const ROOT = join(import.meta.dirname, "..", "..");
const FIO = ["--name=bench", "--ioengine=libaio", "--direct=1"];

export async function runTracker(argv: readonly string[]): Promise<boolean> {
  const options = new Command("tracker")
    .description(
      "fio on a partition, with the kernel's write tracker and without in turns; needs root and fio",
    )
    .option("--seconds <n>", "of each job", integer({ min: 11, max: 3600 }), 45)
    .option(
      "--turn-ms <n>",
      "how long the tracker is attached, or is not",
      integer({ min: 50, max: 60_000 }),
      200,
    )
    .option("--size <size>", "of the device", size, 256 << 20)
    .option("--folder <path>", "where its file lies", "/dev/shm")
    .option("--json", "print JSON, with every turn")
    .parse([...argv], { from: "user" })
    .opts<Options>();
  const pins = join(BPF_FOLDER, `sojourn-bench-${randomBytes(4).toString("hex")}`);
  const lacks = isInstalled("fio") ? WriteTracker.unavailable(pins) : "there is no fio";
  if (lacks !== undefined) {
    process.stderr.write(`cannot measure: ${lacks}\n`);
    return false;
  }
  const folder = await mkdtemp(join(options.folder, "sojourn-tracker-"));
  const file = join(folder, "disk");
  await writeFile(file, "");
  await truncate(file, options.size);
  const disk = execFileSync("losetup", ["-P", "--find", "--show", file], { encoding: "utf8" }).trim();
  const device = `${disk}p1`;
  try {
    execFileSync("addpart", [disk, "1", "0", `${options.size / 512}`]);
    new WriteTracker("bench", [{ path: device, sizeBytes: options.size }], pins).begin();
    const turns = await measure(device, { ...options, pins });
    const rows = JOBS.map(({ job }, index) => rowOf(job, turns[index]!));
    const text = options.json ? JSON.stringify({ options, rows, turns }) : formatTable(COLUMNS, rows);
    process.stdout.write(`${text}\n`);
    return true;
  } finally {
    execFileSync("delpart", [disk, "1"]);
    execFileSync("losetup", ["--detach", disk]);
    await rm(folder, { recursive: true, force: true });
    await rm(pins, { recursive: true, force: true });
  }
}

async function measure(
  device: string,
  { seconds, turnMs, pins }: Options & { pins: string },
): Promise<Turns[]> {
  const status = new StatusLine(process.stderr);
  // Write the whole device once before the measurement: the first write to a block is slower.
  execFileSync("fio", [...FIO, `--filename=${device}`, "--rw=write", "--bs=1M"], { stdio: "ignore" });
  const all: Turns[] = [];
  for (const { job, fio } of JOBS) {
    status.update(job);
    const load = spawn("fio", [...FIO, `--filename=${device}`, "--time_based", "--runtime=1d", ...fio], {
      stdio: "ignore",
    });
    const ended = once(load, "exit");
    try {
      const disk = join("/sys/class/block", basename(device));
      const turns = ["tracker-turns.ts", ROOT, join(pins, "link"), disk, `${seconds}`, `${turnMs}`];
      const { stdout } = await promisify(execFile)(process.execPath, turns, { cwd: import.meta.dirname });
      all.push(JSON.parse(stdout) as Turns);
    } finally {
      load.kill();
      await ended;
    }
  }
  status.end();
  return all;
}
