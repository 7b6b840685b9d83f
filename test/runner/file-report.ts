/**
 * The reporter of `.ci/run`. It prints each file's wall time and CPU time, each skipped test with its reason, and each failure. A skip that
 * `allowed-skips.ts` does not list fails the run.
 */

import type { Reporter, SerializedError, TestCase, TestModule } from "vitest/node";
import { ALLOWED_SKIPS, LEAVES_TO_GATE, LEFT_TO_GATE } from "./allowed-skips.ts";

const FAILURE_CHARS = 300;

type Failure = { where: string; error: SerializedError };

export class FileReport implements Reporter {
  /** A run that is cut off prints no summary, so each file's time and errors also appear at once. */
  onTestModuleEnd(module: TestModule): void {
    console.log(`   ${(module.meta().cpuSeconds ?? 0).toFixed(1)} CPU s: ${module.relativeModuleId}`);
    for (const { error } of failuresOf(module))
      console.log(`${error.stack ?? error.message}\n${error.diff ?? ""}`);
  }

  onTestRunEnd(modules: readonly TestModule[], unhandled: readonly SerializedError[]): void {
    console.log(timeTable(modules));
    for (const test of modules.flatMap((module) => [...module.children.allTests("skipped")])) {
      const reason = allowedReason(test);
      if (reason === undefined) process.exitCode = 1;
      console.log(`skipped: ${test.module.relativeModuleId}: ${test.fullName}\n  ${reason ?? refusal(test)}`);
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

function timeTable(modules: readonly TestModule[]): string {
  const rows = modules
    .map((module) => {
      const { collectDuration, duration } = module.diagnostic();
      return {
        name: module.relativeModuleId,
        wall: (collectDuration + duration) / 1000,
        cpu: module.meta().cpuSeconds ?? 0,
      };
    })
    .sort((one, other) => other.wall - one.wall);
  const sumOf = (column: "wall" | "cpu"): number => rows.reduce((sum, row) => sum + row[column], 0);
  const cell = (seconds: number): string => seconds.toFixed(1).padStart(7);
  return [
    " WALL S   CPU S  FILE",
    ...[...rows, { name: `all ${rows.length} files`, wall: sumOf("wall"), cpu: sumOf("cpu") }].map(
      ({ name, wall, cpu }) => `${cell(wall)} ${cell(cpu)}  ${name}`,
    ),
  ].join("\n");
}

function allowedReason({ module, fullName }: TestCase): string | undefined {
  const left = LEFT_TO_GATE.find(({ titles }) => titles.some((title) => fullName.includes(title)));
  // No whole file may be left to the gate.
  if (LEAVES_TO_GATE && left !== undefined && module.state() !== "skipped")
    return `left to the release gate: ${left.reason}`;
  return ALLOWED_SKIPS.find(({ file, name }) => file === module.relativeModuleId && fullName.includes(name))
    ?.reason;
}

function refusal(test: TestCase): string {
  const result = test.result();
  const note = result.state === "skipped" ? result.note : undefined;
  return `NOT ALLOWED by test/runner/allowed-skips.ts${note === undefined ? "" : `: ${note}`}`;
}
