/**
 * `node .ci/long-tests.mjs [FILTER…]` runs the long tests, and the files that failed once more, alone on the machine: real
 * daemons on two shared cores may get no processor time for longer than a test can wait. A file that needs the second run
 * is named, because the cause may as well be a race in the product.
 */

import { spawnSync } from "node:child_process";
import { appendFileSync, existsSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, relative } from "node:path";

/** With more failed files than this, something is broken, and there is no second run. */
const FILES_MAX = 5;

const folder = mkdtempSync(join(tmpdir(), "sojourn-tests-"));
const results = join(folder, "results.json");
try {
  const reporters = ["--reporter=default", "--reporter=json", `--outputFile.json=${results}`];
  const status = vitest([...process.argv.slice(2), ...reporters]);
  process.exitCode = status === 0 || !existsSync(results) ? status : again(status);
} finally {
  rmSync(folder, { recursive: true });
}

function again(status) {
  const { testResults } = JSON.parse(readFileSync(results, "utf8"));
  const files = testResults.filter((file) => file.status === "failed");
  const failed = files.map(({ name }) => relative(".", name));
  if (failed.length === 0 || failed.length > FILES_MAX) return status;
  console.log(`\nOnce more, alone: ${failed.join(" ")}\n`);
  // The summary of `.ci/run` repeats these lines.
  if (process.env.SECOND_RUNS) appendFileSync(process.env.SECOND_RUNS, files.map(firstFailure).join(""));
  return vitest(["--no-file-parallelism", ...failed]);
}

/** One line that names the file, its first failed test, and how that failed. */
function firstFailure({ name, message, assertionResults }) {
  const test = assertionResults.find(({ status }) => status === "failed");
  const [reason] = (test?.failureMessages[0] ?? message).split("\n");
  return `${relative(".", name)}: ${test?.title ?? "before its tests"}: ${reason.slice(0, 200)}\n`;
}

function vitest(args) {
  const command = ["--no-install", "vitest", "run", "--project", "long", ...args];
  return spawnSync("npx", command, { stdio: "inherit" }).status ?? 1;
}
