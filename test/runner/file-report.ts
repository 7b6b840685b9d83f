/**
 * The reporter of `.ci/run`. It prints each file's wall time and CPU time, and each skipped test with its reason. A skip that
 * `allowed-skips.ts` does not list fails the run.
 */

import type { Reporter, TestCase, TestModule } from "vitest/node";
import { ALLOWED_SKIPS, LEAVES_TO_GATE, LEFT_TO_GATE } from "./allowed-skips.ts";

export class FileReport implements Reporter {
  /** A run that is cut off prints no summary, so each file's time and errors also appear at once. */
  onTestModuleEnd(module: TestModule): void {
    console.log(`   ${(module.meta().cpuSeconds ?? 0).toFixed(1)} CPU s: ${module.relativeModuleId}`);
    const errors = [
      ...[module, ...module.children.allSuites()].flatMap((suite) => suite.errors()),
      ...[...module.children.allTests("failed")].flatMap((test) => test.result().errors ?? []),
    ];
    for (const { stack, message, diff } of errors) console.log(`${stack ?? message}\n${diff ?? ""}`);
  }

  onTestRunEnd(modules: readonly TestModule[]): void {
    console.log(timeTable(modules));
    for (const test of modules.flatMap((module) => [...module.children.allTests("skipped")])) {
      const reason = allowedReason(test);
      if (reason === undefined) process.exitCode = 1;
      console.log(`skipped: ${test.module.relativeModuleId}: ${test.fullName}\n  ${reason ?? refusal(test)}`);
    }
  }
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
