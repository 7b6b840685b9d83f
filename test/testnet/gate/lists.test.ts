/** Checks the lists of the release gate and the soak against the labs, because their steps take too long to try them here. */

import { spawnSync } from "node:child_process";
import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { GATE } from "../../../testnet/gate.ts";
import { parseXenOptions } from "../../../testnet/hosts/xen/xen-options.ts";
import { parseTourOptions } from "../../../testnet/labs/tour/options.ts";
import { Dice } from "../../../testnet/labs/week/dice.ts";
import { LABS, type Lab } from "../../../testnet/labs.ts";
import { SOAK } from "../../../testnet/soak.ts";
import { ROOT } from "../../sources.ts";

const read = (path: string): string => readFileSync(join(ROOT, path), "utf8");
const { scripts } = JSON.parse(read("package.json")) as { scripts: Record<string, string> };
const drawn = (seed: number) =>
  SOAK.groups.flatMap(({ draws }) => draws.map((draw) => draw(new Dice(`${seed}`), seed)));
const COMMANDS = [...GATE.steps, ...[1, 2, 3, 4, 5].flatMap(drawn)].flatMap(({ command }) =>
  command.split(" && "),
);

/** Returns the words after the lab's name, for each command that runs this lab. */
function runsOf(lab: string): string[][] {
  const runs = COMMANDS.flatMap((command) => command.split("testnet/main.ts ")[1] ?? []).map((text) =>
    text.split(" "),
  );
  return runs.filter(([name]) => name === lab).map((words) => words.slice(1));
}

/** Returns the file that reads a command's options, and the words that it gets. */
function parserOf(command: string): { file: string; words: string[] } | undefined {
  const [, lab, script, rest = ""] =
    /(?:testnet\/main\.ts (\S+)|npm run (\S+)(?: --)?)(.*)/.exec(command) ?? [];
  const words = rest.split(" ").filter(Boolean);
  if (lab === "xen" || lab === "tour")
    return {
      file: lab === "xen" ? "testnet/hosts/xen/xen-options.ts" : "testnet/labs/tour/options.ts",
      words,
    };
  if (lab !== undefined) return { file: `testnet/${LABS[lab as keyof typeof LABS].file}`, words };
  if (script === undefined) return undefined;
  expect(scripts, command).toHaveProperty([script]);
  const file = /^node (\S+)$/.exec(scripts[script]!)?.[1];
  if (script !== "sim" || words[0]!.startsWith("--")) return file === undefined ? undefined : { file, words };
  return { file: `test/simulation/${words[0]}/run.ts`, words: words.slice(1) };
}

/** Returns the options and choices of a command that its program's source does not name. */
function strangeWords(command: string): string[] {
  const { file, words = [] } = parserOf(command) ?? {};
  const source = file === undefined ? "" : read(file);
  const options = words.filter((word) => word.startsWith("--"));
  const choices = file?.endsWith(".ts") ? words.slice(0, words.indexOf(options[0] ?? "") >>> 0) : [];
  return [
    ...options.filter((word) => !new RegExp(`["= ]${word}[ "<]|\\s"?${word.slice(2)}"?: [{n]`).test(source)),
    ...choices.filter((word) => !new RegExp(`"${word}"|\\b${word}: `).test(source)),
  ];
}

test("the gate's steps leave 25 minutes of its two and a half hours for slow runs", () => {
  expect([GATE.setup, ...GATE.steps].reduce((sum, { minutes }) => sum + minutes, 0)).toBeLessThanOrEqual(125);
});

test("each step has its own name, and each lab that checks something is in CI, the gate or the soak", () => {
  for (const steps of [GATE.steps, drawn(1)])
    expect(new Set(steps.map(({ name }) => name)).size).toBe(steps.length);
  const unused = Object.entries<Lab>(LABS).filter(
    ([name, { onlyMeasures, file }]) =>
      !onlyMeasures && runsOf(name).length === 0 && !read(".ci/run").includes(file),
  );
  expect(unused).toEqual([]);
  for (const { file } of Object.values(LABS)) expect(read(`testnet/${file}`)).not.toBe("");
});

test("every command names only scripts, options and files that exist", () => {
  expect(strangeWords("node testnet/main.ts restarts flood --runs 1 --days 2")).toEqual(["--days", "flood"]);
  for (const command of new Set(COMMANDS)) {
    // The soak takes the parts of a night from that lab's own list.
    if (!command.includes("main.ts night")) expect(strangeWords(command), command).toEqual([]);
    for (const path of command.match(/(?:test|testnet|\.ci)\/\S+/g) ?? [])
      expect(globSync(path, { cwd: ROOT }), command).not.toEqual([]);
  }
  for (const words of runsOf("tour")) parseTourOptions(words);
  for (const words of runsOf("xen")) parseXenOptions(words);
});

test("a lab that lacks a program names its package", () => {
  const { status, stderr } = spawnSync(process.execPath, [join(ROOT, "testnet/main.ts"), "xen"], {
    env: { PATH: "/nonexistent" },
    encoding: "utf8",
  });
  expect(status).toBe(2);
  expect(stderr).toMatch(
    /^The lab xen needs .*qemu-system-x86_64.*: apt-get install .*qemu-system-x86 xz-utils\n$/,
  );
});
