/**
 * `npm run sim -- points [--seeds N] [--from S] [--until-failure] [--json]` simulates N worlds of protected domains (`world.ts`);
 * `--seed N` prints what happens in one. The seed makes every choice, but a few file operations run on other threads, so
 * a crash may hit another step when a seed is repeated. The exit code is 1 if a seed fails.
 */

import { execFile } from "node:child_process";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { optionsOf } from "../command-line.ts";
import { watchFiles } from "./machine.ts";
import { Violation } from "./truth.ts";
import { type Counts, World } from "./world.ts";

export type Report = {
  seeds: number;
  failures: { seed: number; kind: string; summary: string; lines: string[] }[];
  counts: Partial<Counts>;
};

const WORKERS = 2;
/** A worker's process ends after so many seeds, because killed daemons leave files open. */
const SEEDS_PER_WORKER = 250;

const values = optionsOf(
  "usage: npm run sim -- points [--seeds 200] [--from 1] [--until-failure] [--json] | --seed SEED",
  {
    seed: { type: "string" },
    seeds: { type: "string", default: "200" },
    from: { type: "string", default: "1" },
    json: { type: "boolean", default: false },
    worker: { type: "boolean", default: false },
    "until-failure": { type: "boolean", default: false },
  },
);
const [from, count] =
  values.seed === undefined ? [Number(values.from), Number(values.seeds)] : [Number(values.seed), 1];
if (!Number.isSafeInteger(from) || !Number.isSafeInteger(count) || count < 1) {
  console.error("--seed, --seeds and --from take whole numbers");
  process.exit(2);
}
const report = values.worker || values.seed !== undefined ? await simulate() : await inWorkers();
if (values.json || values.worker) console.log(JSON.stringify(report));
else {
  // A repetition of the seed may take another course.
  if (values.seed === undefined) for (const line of report.failures[0]?.lines ?? []) console.log(line);
  for (const { seed, summary } of report.failures) console.log(`seed ${seed}: ${summary}`);
  const counts = Object.entries(report.counts).map(([what, number]) => `${number} ${what}`);
  console.log(`${report.seeds} seeds, ${report.failures.length} failures; ${counts.join(", ")}`);
}
process.exitCode = report.failures.length > 0 && !values.worker ? 1 : 0;

async function simulate(): Promise<Report> {
  const folder = mkdtempSync(join(existsSync("/dev/shm") ? "/dev/shm" : tmpdir(), "sojourn-points-"));
  process.on("exit", () => rmSync(folder, { recursive: true, force: true }));
  watchFiles();
  // No time passes by itself: the world says when points are due.
  const never = { unref: () => never, ref: () => never, refresh: () => never };
  Object.assign(globalThis, { setTimeout: () => never });
  const report: Report = { seeds: 0, failures: [], counts: {} };
  for (let seed = from; seed < from + count; seed++) {
    const world = new World(seed, join(folder, `${seed}`));
    await world.run().catch((error: Error) => {
      const kind = error instanceof Violation ? "violation" : "error";
      world.lines.push(`${error.stack}`);
      report.failures.push({ seed, kind, summary: error.message, lines: world.lines });
    });
    add(report, { seeds: 1, failures: [], counts: world.counts });
    if (values.seed !== undefined) console.log(world.lines.join("\n"));
    if (values["until-failure"] && report.failures.length > 0) break;
  }
  return report;
}

async function inWorkers(): Promise<Report> {
  const report: Report = { seeds: 0, failures: [], counts: {} };
  const size = Math.min(SEEDS_PER_WORKER, Math.ceil(count / WORKERS));
  const starts = Array.from({ length: Math.ceil(count / size) }, (_, index) => index * size).values();
  const work = async (): Promise<void> => {
    for (const start of starts) {
      const range = ["--from", `${from + start}`, "--seeds", `${Math.min(size, count - start)}`];
      const words = [fileURLToPath(import.meta.url), "--worker", ...range];
      const { stdout } = await promisify(execFile)(process.execPath, words, { maxBuffer: 1 << 28 });
      add(report, JSON.parse(stdout) as Report);
      const failed = report.failures.map(({ seed }) => seed).join(" ") || "none";
      if (count > size * WORKERS) console.error(`${report.seeds} seeds; failed: ${failed}`);
      if (values["until-failure"] && report.failures.length > 0) return;
    }
  };
  await Promise.all(Array.from({ length: WORKERS }, work));
  return report;
}

function add(sum: Report, { seeds, failures, counts }: Report): void {
  sum.seeds += seeds;
  sum.failures.push(...failures);
  for (const [what, number] of Object.entries(counts) as [keyof Counts, number][])
    sum.counts[what] = (sum.counts[what] ?? 0) + number;
}
