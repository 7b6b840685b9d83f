/**
 * When a test fails, adds the last output of its cluster's daemons and guests to the error. Some failures happen only
 * once, on a machine that is deleted afterwards, so the output of the test run is all that is left of them.
 */

import { globSync, readFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, relative } from "node:path";
import { beforeEach } from "vitest";

const DAEMON_TAIL_CHARS = 6000;
const GUEST_TAIL_CHARS = 1000;
const WARNINGS = 3;

beforeEach(({ onTestFailed }) => {
  onTestFailed(({ task }) => {
    const words = clustersOf(process.pid).flatMap(lastWordsIn).join("\n\n");
    const error = task.result?.errors?.[0];
    if (words !== "" && error !== undefined) error.message += `\n\n${words}\n`;
  });
});

/** Returns the folders of the clusters that the process has started and not stopped yet. */
function clustersOf(pid: number): string[] {
  return globSync(join(tmpdir(), "sojourn-*", "cluster.json"))
    .filter((marker) => readFileSync(marker, "utf8").includes(`"pid":${pid}}`))
    .map((marker) => join(marker, ".."));
}

function lastWordsIn(folder: string): string[] {
  const tail = (pattern: string, chars: number): string[] =>
    globSync(join(folder, pattern)).map(
      (path) => `--- ${relative(folder, path)}\n${readFileSync(path, "latin1").slice(-chars)}`,
    );
  const daemons = tail("*.log", DAEMON_TAIL_CHARS);
  // The warnings come first, because the summary of a run has only the start of each failure.
  const warnings = daemons.flatMap(
    (text) => text.match(/^\{"time":"[^"]*","level":"(?:warn|error)".*/gm) ?? [],
  );
  return [
    ...warnings.sort().reverse().slice(0, WARNINGS),
    ...daemons,
    ...tail("*/run/*/*.log", GUEST_TAIL_CHARS),
  ];
}
