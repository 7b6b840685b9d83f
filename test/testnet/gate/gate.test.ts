/** Runs the release gate and the soak with small steps, in a temporary repository. */

import { execFileSync } from "node:child_process";
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { releaseCheck } from "../../../testnet/gate/check.ts";
import { type Group, soak } from "../../../testnet/gate/soak.ts";
import { type Step, step } from "../../../testnet/gate/step.ts";
import { isRunning } from "../../../testnet/harness/processes.ts";

let folder: string;
let output: string;
let stop: AbortController;

const at = (name: string) => join(folder, name);
const git = (...args: string[]) => execFileSync("git", args, { cwd: at("root"), encoding: "utf8" }).trim();
const small = (name: string, command = "true", more: Partial<Step> = {}): Step => ({
  ...step(name, `echo ${name} >>${at("ran")}; ${command}`, { minutes: 1 }),
  ...more,
});
const ran = () => (existsSync(at("ran")) ? readFileSync(at("ran"), "utf8").split("\n").slice(0, -1) : []);
const around = () => ({
  root: at("root"),
  signal: stop.signal,
  write: (text: string) => void (output += text),
});
const setup = step("setup", "true", { minutes: 1 });
const gate = (steps: Step[], args: string[] = []) => releaseCheck(args, { setup, steps }, around());
const soakOf = (groups: Group[], args: string[]) => soak(args, { setup, groups }, around());
const logs = () => [...output.matchAll(/log: +(\S+)/g)].map(([, path]) => path!);
const UNMET = [{ name: "xz", debianPackage: "xz-utils", isMet: () => false }];

/** Starts a daemon in a session of its own, and waits. It leaves a file when SIGTERM ends it. */
const hanging = (more?: Partial<Step>) =>
  small(
    "long",
    `trap 'touch ${at("cleaned")}; exit 1' TERM; setsid sleep 600 & echo $! >${at("new")}; mv ${at("new")} ${at("pid")}; wait`,
    more,
  );
const daemonRuns = () => isRunning(Number(readFileSync(at("pid"), "utf8")));

beforeEach(() => {
  [folder, output, stop] = [mkdtempSync(join(tmpdir(), "sojourn-gate-")), "", new AbortController()];
  mkdirSync(at("root"));
  git("init", "--quiet");
  git("-c", "user.name=Test", "-c", "user.email=test@example.org", "commit", "--allow-empty", "-qm", "First");
});

afterEach(() => {
  for (const each of [folder, ...logs().map(dirname)]) rmSync(each, { recursive: true });
});

test("the gate says release after a whole run, and stores nothing: the next run repeats every step", async () => {
  const steps = [small("a"), small("b")];
  expect([await gate(steps), await gate(steps)]).toEqual([0, 0]);
  expect(ran()).toEqual(["a", "b", "a", "b"]);
  expect(output).toContain(`release ${git("rev-parse", "HEAD")}\n`);
  expect(git("status", "--porcelain", "--ignored")).toBe("");
});

test("a failed step or a missing need makes the gate exit with 1, after the other steps", async () => {
  expect(await gate([small("a", "echo why; false; true"), small("b")])).toBe(1);
  expect(readFileSync(logs()[0]!, "utf8")).toBe("why\n");
  expect(await gate([small("c", "true", { needs: UNMET }), small("d")])).toBe(1);
  expect(ran()).toEqual(["a", "b", "d"]);
  expect(output).toContain("FAILED: needs xz: apt-get install xz-utils");
  expect(output).not.toContain("release");
});

test("named steps, and a checkout with changes, never say release", async () => {
  const steps = [small("week-1"), small("weekly"), small("week-2")];
  expect(await gate(steps, ["week"])).toBe(0);
  expect(ran()).toEqual(["week-1", "week-2"]);
  expect(await gate(steps, ["wek"])).toBe(2);
  expect(await gate([small("changes", "touch file")])).toBe(1);
  expect(await gate([small("undoes", "rm file")])).toBe(1);
  expect(output).not.toContain("release");
});

test("no step runs after a failed setup", async () => {
  expect(await releaseCheck([], { setup: small("setup", "false"), steps: [small("a")] }, around())).toBe(1);
  expect(ran()).toEqual(["setup"]);
});

test("a step fails at its time limit, and none of its processes is left", async () => {
  expect(await gate([hanging({ limitMinutes: 0.05 }), small("next")])).toBe(1);
  expect(output).toContain("with its time limit");
  expect([ran(), daemonRuns()]).toEqual([["long", "next"], false]);
});

test("a gate that is stopped lets its step clean up, and exits with 1", async () => {
  const stopped = gate([hanging(), small("last")]);
  await expect.poll(() => existsSync(at("pid"))).toBe(true);
  stop.abort();
  expect(await stopped).toBe(1);
  expect([ran(), existsSync(at("cleaned")), daemonRuns()]).toEqual([["long"], true, false]);
});

/** Runs a soak until `count` runs have ended. */
async function soakFor(count: number, groups: Group[], args: string[] = []) {
  writeFileSync(at("ran"), "");
  stop = new AbortController();
  const ended = soakOf(groups, ["--for", "1h", ...args]);
  await expect.poll(() => ran().length).toBeGreaterThan(count);
  stop.abort();
  return { code: await ended, runs: ran().slice(0, count) };
}
const seeded = (name: string, command?: string) => (_: unknown, seed: number) => ({
  ...small(`${name}:${seed}`, command),
  name,
});
const namesOf = (runs: string[]) => runs.map((run) => run.split(":")[0]);

test("each run of the soak has a new seed and its turn, and `--seed` draws the same runs again", async () => {
  const groups = [{ share: 1, draws: [seeded("a"), seeded("b"), seeded("c")] }];
  const { code, runs } = await soakFor(6, groups, ["--seed", "7"]);
  expect([code, new Set(runs.map((run) => run.split(":")[1])).size]).toEqual([0, 6]);
  for (const round of [runs.slice(0, 3), runs.slice(3)])
    expect(namesOf(round).sort()).toEqual(["a", "b", "c"]);
  expect((await soakFor(6, groups, ["--seed", "7"])).runs).toEqual(runs);
  expect((await soakFor(6, groups, ["--seed", "8"])).runs).not.toEqual(runs);
});

test("the soak goes on after a failure, prints how to repeat it, and exits with 1", async () => {
  const lacking = () => small("c", "true", { needs: UNMET });
  const groups = [{ share: 1, draws: [seeded("a", "false"), seeded("b"), lacking] }];
  const { code, runs } = await soakFor(4, groups, ["--seed", "1"]);
  expect([code, namesOf(runs).sort()]).toEqual([1, ["a", "a", "b", "b"]]);
  expect(output).toContain(`again: echo ${runs.find((run) => run.startsWith("a"))} `);
  expect(output.match(/needs xz/g)).toHaveLength(1);
});

test("the soak shares its time among the groups, and leaves nested runs out unless it is asked", async () => {
  const groups = [
    { share: 1e-9, draws: [seeded("rare")] },
    { share: 1, draws: [seeded("often")] },
    { share: 1, isNested: true, draws: [seeded("xen-pvh")] },
  ];
  expect(namesOf((await soakFor(4, groups)).runs)).toEqual(["rare", "often", "often", "often"]);
  expect(namesOf((await soakFor(3, groups, ["--nested"])).runs)).toEqual(["rare", "often", "xen-pvh"]);
  expect(namesOf((await soakFor(2, groups, ["xen"])).runs)).toEqual(["xen-pvh", "xen-pvh"]);
});

test("the soak begins no run after its time", async () => {
  expect(await soakOf([{ share: 1, draws: [seeded("a", "sleep 1")] }], ["--for", "1s"])).toBe(0);
  expect(ran()).toHaveLength(1);
});
