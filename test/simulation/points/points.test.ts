/** Runs a few worlds of the simulation of points. It takes over Node's file functions, so it needs processes of its own. */

import { execFile } from "node:child_process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { expect, it } from "vitest";
import type { Report } from "./run.ts";

async function simulate(from: number, seeds: number): Promise<Report> {
  const run = fileURLToPath(new URL("run.ts", import.meta.url));
  const range = ["--from", `${from}`, "--seeds", `${seeds}`];
  const { stdout } = await promisify(execFile)(process.execPath, [run, "--worker", ...range]);
  return JSON.parse(stdout) as Report;
}

it.each([
  { seed: 106, what: "a copy goes back to an older point while the domain is off" },
  { seed: 828, what: "the power fails just after the domain was stopped" },
  { seed: 9772, what: "the copy's daemon dies while a vbd grows, and then the power fails" },
  { seed: 14398, what: "the same while the domain is off" },
])("the protection goes on after this: $what", async ({ seed }) => {
  expect((await simulate(seed, 1)).failures).toEqual([]);
});

it("every point is as its instant was, whatever dies, and the protection goes on after adoptions", async () => {
  // The worlds would prove nothing if one kind of event never happened. A seed does not fix where a crash hits, and only one
  // world in 16 adopts an older point. So worlds are added until each kind has happened; every one of them has to pass.
  let unseen: string[] | undefined;
  for (let from = 1; from < 160 && unseen?.length !== 0; from += 16) {
    const { failures, counts } = await simulate(from, 16);
    expect(failures).toEqual([]);
    unseen = (unseen ?? Object.keys(counts)).filter((kind) => counts[kind as keyof typeof counts] === 0);
  }
  expect(unseen).toEqual([]);
}, 600_000);
