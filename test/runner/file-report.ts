/**
 * The reporter of `.ci/run`. It prints what each file costs, each skipped test with its reason, and each failure. The run
 * fails on a skip that `allowed-skips.ts` does not list, and on too many starts of daemons.
 */

import type { Reporter, SerializedError, TestCase, TestModule } from "vitest/node";
import { ALLOWED_SKIPS } from "./allowed-skips.ts";

/** Starts of daemons are the largest cost of a run. Unlike a time, their number is the same on every machine. */
export const DAEMON_STARTS_MAX = 520;

const FAILURE_CHARS = 800;

type Failure = { where: string; error: SerializedError };
type Cost = { name: string; wall: number; cpu: number; starts: number };

export class FileReport implements Reporter {
  /** A run that is cut off prints no summary, so each file's time and errors also appear at once. */
  onTestModuleEnd(module: TestModule): void {
    const { cpu, starts, name } = costOf(module);
    console.log(`   ${cpu.toFixed(1)} CPU s, ${starts} daemon starts: ${name}`);
    for (const { error } of failuresOf(module))
      console.log(`${error.stack ?? error.message}\n${error.diff ?? ""}`);
  }

  onTestRunEnd(modules: readonly TestModule[], unhandled: readonly SerializedError[]): void {
    const costs = modules.map(costOf);
    console.log(costTable(costs));
    for (const test of modules.flatMap((module) => [...module.children.allTests("skipped")])) {
      const reason = allowedReason(test);
      if (reason === undefined) process.exitCode = 1;
      console.log(`skipped: ${test.module.relativeModuleId}: ${test.fullName}\n  ${reason ?? refusal(test)}`);
    }
    const excess = excessOfStarts(costs);
    if (excess !== undefined) {
      process.exitCode = 1;
      console.log(excess);
    }
    // Failures come last, one line each: often only the end of a run's output is kept.
    const stray = unhandled.map((error) => ({ where: `unhandled, in ${error.VITEST_TEST_PATH}`, error }));
    for (const failure of [...stray, ...modules.flatMap(failuresOf)]) console.log(failureLine(failure));
  }
}

function failuresOf(module: TestModule): Failure[] {
  const file = module.relativeModuleId;
  const ofSuites = [module, ...module.children.allSuites()].flatMap((suite) =>
    suite.errors().map((error) => ({ where: file, error })),
  );
  const ofTests = [...module.children.allTests("failed")].flatMap((test) =>
    (test.result().errors ?? []).map((error) => ({ where: `${file}: ${test.name}`, error })),
  );
  return [...ofSuites, ...ofTests];
}

function failureLine({ where, error }: Failure): string {
  const place = error.stack?.match(/[\w.-]+\.ts:\d+/)?.[0] ?? "";
  return `FAILED ${where}: ${String(error.message).replace(/\s+/g, " ").slice(0, FAILURE_CHARS)} ${place}`;
}

function costOf(module: TestModule): Cost {
  const { collectDuration, duration } = module.diagnostic();
  const { cpuSeconds = 0, daemonStarts = 0 } = module.meta();
  const wall = (collectDuration + duration) / 1000;
  return { name: module.relativeModuleId, wall, cpu: cpuSeconds, starts: daemonStarts };
}

function totalOf(costs: readonly Cost[]): Cost {
  const sumOf = (column: "wall" | "cpu" | "starts"): number =>
    costs.reduce((sum, row) => sum + row[column], 0);
  return {
    name: `all ${costs.length} files`,
    wall: sumOf("wall"),
    cpu: sumOf("cpu"),
    starts: sumOf("starts"),
  };
}

function costTable(costs: readonly Cost[]): string {
  const cell = (value: number, digits = 1): string => value.toFixed(digits).padStart(7);
  return [
    " WALL S   CPU S  STARTS  FILE",
    ...[...costs.toSorted((one, other) => other.wall - one.wall), totalOf(costs)].map(
      ({ name, wall, cpu, starts }) => `${cell(wall)} ${cell(cpu)} ${cell(starts, 0)}  ${name}`,
    ),
  ].join("\n");
}

/** Returns the failure's line if the files together have started too many daemons. */
export function excessOfStarts(costs: readonly Cost[]): string | undefined {
  const { starts } = totalOf(costs);
  if (starts <= DAEMON_STARTS_MAX) return undefined;
  return `FAILED: the tests started ${starts} daemons, and the limit is ${DAEMON_STARTS_MAX}. Share a cluster, or test in one process: see test/README.md.`;
}

function allowedReason({ module, fullName }: TestCase): string | undefined {
  return ALLOWED_SKIPS.find(({ file, name }) => file === module.relativeModuleId && fullName.includes(name))
    ?.reason;
}

function refusal(test: TestCase): string {
  const result = test.result();
  const note = result.state === "skipped" ? result.note : undefined;
  return `NOT ALLOWED by test/runner/allowed-skips.ts${note === undefined ? "" : `: ${note}`}`;
}
