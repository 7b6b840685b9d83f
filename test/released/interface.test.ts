/** Compares all that scripts, programs and people can use with what the last release had. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { startTestHttp } from "../node/api/http/test-http.ts";
import { brokenLines, interfaceLines } from "./interface-lines.ts";

const ROOT = join(import.meta.dirname, "..", "..");

/** This version has dropped these parts on purpose. The changelog has an upgrade step for each entry. */
const REMOVED: readonly RegExp[] = [
  // The former names of flags.
  /^command (create|set) --(rename-|remove-)?vbd=$/,
  /^command protect --(no-)?restart$/,
  /^command status --(put-away|bring-back)=$/,
  // An error that nothing threw.
  /\bREPLICA_MODIFIED\b/,
  // These told of hosts and guests from before 0.6.0.
  /\.(protectionLost|endsAtReboot) /,
  /\bDOMAIN_ENDS_AT_REBOOT\b/,
];

test("what ran against 0.6.0 runs on: commands, settings, errors, RPC methods, HTTP", async () => {
  const released = readFileSync(join(import.meta.dirname, "46c5462d.txt"), "utf8")
    .trim()
    .split("\n");
  await using http = await startTestHttp({});
  const { json } = await http.ask("/openapi.json", { role: "none" });
  const today = await interfaceLines(ROOT, json);
  const compared = released.filter(
    (line) => !line.startsWith("metric ") && !REMOVED.some((removed) => removed.test(line)),
  );
  expect(compared.length).toBeGreaterThan(1000);
  expect(brokenLines(compared, today)).toEqual([]);
  expect(REMOVED.filter((removed) => !released.some((line) => removed.test(line)))).toEqual([]);
});

test("a lost field, value or option counts as broken, and so does a parameter that is newly needed", () => {
  const released = ["param move object", "param move.to needed", "param move.way = 1", "command move --to="];
  const today = ["param move object", "param move.way = 2", "param move.way needed", "param new.to needed"];
  expect(brokenLines(released, today)).toEqual([
    "lost: param move.way = 1",
    "lost: command move --to=",
    "new: param move.way needed",
  ]);
});
