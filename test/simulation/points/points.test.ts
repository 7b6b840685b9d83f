/** Runs a few worlds of the simulation of points. It takes over Node's file functions, so it needs processes of its own. */

import { execFile } from "node:child_process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { expect, it } from "vitest";
import type { Report } from "./run.ts";

it("every point is as its instant was, whatever dies, and the protection goes on after adoptions", async () => {
  const run = fileURLToPath(new URL("run.ts", import.meta.url));
  const { stdout } = await promisify(execFile)(process.execPath, [run, "--worker", "--seeds", "16"]);
  const { failures, counts } = JSON.parse(stdout) as Report;
  expect(failures).toEqual([]);
  // The worlds would prove nothing if one of these never happened.
  expect(Object.entries(counts).filter(([, count]) => count === 0)).toEqual([]);
}, 240_000);
