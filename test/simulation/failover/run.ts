/**
 * `npm run sim -- failover [--seeds N] [--from S]` simulates the leases and elections of a guarded domain in N worlds, on all
 * cores. `--seed N` prints the story of one. The exit code is 1 if a seed fails.
 */

import { execFile } from "node:child_process";
import { availableParallelism } from "node:os";
import { promisify } from "node:util";
import { optionsOf } from "../command-line.ts";
import { tell } from "./story.ts";

const USAGE = "usage: npm run sim -- failover [--seeds 100000] [--from 1] [--processes N] [--seed SEED]";

export type Report = {
  failures: { seed: number; kind: string; summary: string }[];
  counts: Record<string, number>;
};

export function runSeeds(from: number, seeds: number, { untilFailure = false } = {}): Report {
  const report: Report = { failures: [], counts: {} };
  for (let seed = from; seed < from + seeds; seed++) {
    const { failure, waitsForPerson, world } = tell(seed);
    add(report.counts, {
      ...world.counts,
      waitsForPerson: Number(waitsForPerson),
      seconds: world.clock.now / 1000,
    });
    if (failure === undefined) continue;
    report.failures.push({ seed, kind: "violation", summary: failure });
    if (untilFailure) break;
  }
  return report;
}

export async function runGuardSimulation(): Promise<number> {
  process.argv.splice(2, 1);
  const values = optionsOf(USAGE, {
    seed: { type: "string" },
    seeds: { type: "string", default: "100000" },
    from: { type: "string", default: "1" },
    processes: { type: "string", default: String(availableParallelism()) },
    worker: { type: "boolean", default: false },
    "until-failure": { type: "boolean", default: false },
  });
  const numbers = [values.from, values.seeds, values.processes, values.seed ?? "0"].map(Number);
  const [from, seeds, processes, seed] = numbers as [number, number, number, number];
  if (!numbers.every((number) => Number.isSafeInteger(number) && number >= 0) || processes === 0) {
    console.error(USAGE);
    return 2;
  }
  if (values.seed !== undefined) {
    const { failure, world } = tell(seed, { isVerbose: true });
    console.log([...world.transcript!, failure ?? "all is well"].join("\n"));
    return failure === undefined ? 0 : 1;
  }
  if (!values.worker) return runInProcesses({ from, seeds, processes });
  console.log(JSON.stringify(runSeeds(from, seeds, { untilFailure: values["until-failure"] })));
  return 0;
}

async function runInProcesses({
  from,
  seeds,
  processes,
}: Record<"from" | "seeds" | "processes", number>): Promise<number> {
  const share = Math.ceil(seeds / processes);
  const reports = await Promise.all(
    Array.from({ length: processes }, async (_, index) => {
      const count = Math.max(0, Math.min(share, seeds - index * share));
      const words = [
        process.argv[1]!,
        "guard",
        "--worker",
        `--from=${from + index * share}`,
        `--seeds=${count}`,
      ];
      const { stdout } = await promisify(execFile)(process.execPath, words, { maxBuffer: 256 << 20 });
      return JSON.parse(stdout) as Report;
    }),
  );
  const failures = reports.flatMap((report) => report.failures);
  const counts = {};
  for (const report of reports) add(counts, report.counts);
  for (const { seed, summary } of failures.slice(0, 20)) console.log(`seed ${seed}: ${summary}`);
  console.log(
    `${seeds} seeds from ${from}, ${failures.length} failed, in ${Math.round(process.uptime())} s`,
    counts,
  );
  if (failures.length > 0) console.log(`replay: npm run sim -- failover --seed ${failures[0]!.seed}`);
  return failures.length === 0 ? 0 : 1;
}

function add(sums: Record<string, number>, counts: Record<string, number>): void {
  for (const [name, count] of Object.entries(counts)) sums[name] = (sums[name] ?? 0) + Math.round(count);
}
