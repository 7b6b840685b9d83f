/** Checks the release gate's table against the labs, because most of its steps take too long to try them here. */

import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { expect, test } from "vitest";
import { stepsNamed } from "../../../testnet/gate/order.ts";
import { type GateStep, STEPS } from "../../../testnet/gate.ts";
import { STEPS as KVM_STEPS, SELINUX_STEPS } from "../../../testnet/hosts/kvm/steps.ts";
import { FAULT_NAMES } from "../../../testnet/hosts/libvirt/breaks.ts";
import { BREAKS } from "../../../testnet/hosts/xen/breaks.ts";
import { SINGLE_GUESTS } from "../../../testnet/hosts/xen/single-guests.ts";
import { VOLUME_STEPS } from "../../../testnet/hosts/xen/volumes.ts";
import { parseXenOptions } from "../../../testnet/hosts/xen/xen-options.ts";
import { killCases } from "../../../testnet/labs/faults/kill-cases.ts";
import { controlLinkCases, laneCases, linkCases } from "../../../testnet/labs/faults/link-cases.ts";
import { breaksOf, nameOf } from "../../../testnet/labs/points/point-run.ts";
import { parseTourOptions } from "../../../testnet/labs/tour/options.ts";
import { LABS, type Lab } from "../../../testnet/labs.ts";
import { ROOT } from "../../sources.ts";

const read = (path: string): string => readFileSync(join(ROOT, path), "utf8");
const named = (name: string): readonly GateStep[] => stepsNamed(STEPS, [name]);
const { scripts } = JSON.parse(read("package.json")) as { scripts: Record<string, string> };

/** Returns the words after the lab's name. */
function argumentsOf({ command }: GateStep): string[] {
  return command.split("testnet/main.ts ")[1]!.split(" ").slice(1);
}

/** Returns the words after an option, up to the next one. */
function valuesOf(option: string, { command }: GateStep): string[] {
  const [, rest] = command.split(` ${option} `);
  return rest === undefined ? [] : rest.split(" --")[0]!.split(" ");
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

test("each step has its own name, and each lab that checks something has a step", () => {
  expect(new Set(STEPS.map(({ name }) => name)).size).toBe(STEPS.length);
  const checking = Object.entries<Lab>(LABS).filter(([, { onlyMeasures }]) => !onlyMeasures);
  expect(new Set(STEPS.flatMap(({ lab }) => lab ?? []))).toEqual(new Set(checking.map(([name]) => name)));
  for (const { file } of Object.values(LABS)) expect(read(`testnet/${file}`)).not.toBe("");
});

test("every command names only scripts, options and files that exist", () => {
  expect(strangeWords("node testnet/main.ts restarts flood --runs 1 --days 2")).toEqual(["--days", "flood"]);
  const commands = STEPS.flatMap(({ command, setup, hosts }) =>
    [command, setup ?? [], hosts?.end ?? []].flat(),
  );
  for (const command of new Set(commands)) {
    expect(strangeWords(command), command).toEqual([]);
    for (const path of command.match(/(?:test|testnet|\.ci)\/\S+/g) ?? [])
      expect(globSync(path, { cwd: ROOT }), command).not.toEqual([]);
  }
});

test("the gate has every step of CI", () => {
  const commands = STEPS.map(({ command, setup }) => `${setup} ${command}`).join("\n");
  const programs = [...read(".ci/run").matchAll(/^step (?:npm run|bash) (\S+)/gm)].map(([, name]) => {
    const file = /^node testnet\/(\S+)$/.exec(scripts[name!] ?? "")?.[1] ?? name!.replace("testnet/", "");
    const lab = Object.entries<Lab>(LABS).find(([, each]) => each.file === file)?.[0];
    return lab === undefined ? name! : `main.ts ${lab}`;
  });
  expect(programs.length).toBeGreaterThan(2);
  expect(programs.filter((program) => !commands.includes(program))).toEqual([]);
});

test("the tour and the Xen lab accept their steps, which have every break and every single guest", () => {
  for (const step of named("tour")) parseTourOptions(argumentsOf(step));
  const runs = named("xen").map((step) => parseXenOptions(argumentsOf(step)));
  expect(runs.flatMap((run) => run.break)).toEqual(Object.keys(BREAKS));
  const singles = runs.filter(({ single }) => single !== undefined);
  expect(singles.map(({ single }) => single)).toEqual(Object.keys(SINGLE_GUESTS));
  for (const run of singles) {
    expect(run).toMatchObject({ volumes: true, debian: "13", route: ["A", "B", "A"], guests: { length: 1 } });
    expect(Object.keys(VOLUME_STEPS).filter((name) => run.only!.includes(name))).toEqual(run.only);
  }
});

test("the series on KVM hosts begin with new hosts, and have all steps of the lab in their order", () => {
  const series = [...Map.groupBy(named("kvm"), ({ hosts }) => hosts).values()];
  const names = KVM_STEPS.map(({ name }) => name);
  const cut = names.indexOf("create-web");
  const withAppArmor = [names.slice(0, cut), ["boot", "cluster", ...names.slice(cut)]];
  expect(series.map((steps) => steps.flatMap((step) => valuesOf("--only", step)))).toEqual([
    ...withAppArmor,
    ...withAppArmor,
    SELINUX_STEPS.map(({ name }) => name),
  ]);
});

test("every case of `faults` is in exactly one step", () => {
  const cases = [...killCases(), ...linkCases(), ...controlLinkCases(), ...laneCases()].map(
    ({ name }) => name,
  );
  const chosen = named("faults").flatMap((step) => {
    const parts = valuesOf("--only", step)[0]!.split(",");
    return cases.filter((name) => parts.some((part) => name.includes(part)));
  });
  expect(chosen.toSorted()).toEqual(cases.toSorted());
});

test("every fault of the labs `libvirt` and `points` is in a step", () => {
  const faults = named("libvirt").flatMap((step) => valuesOf("--break", step));
  expect(faults.toSorted()).toEqual(FAULT_NAMES.toSorted());
  const breaksIn = (step: GateStep): string[] =>
    breaksOf({ quiesce: step.command.includes("--quiesce") })
      .map(nameOf)
      .filter((name) => new RegExp(valuesOf("--breaks", step)[0]!).test(name));
  for (const step of named("points")) expect(breaksIn(step), step.name).not.toEqual([]);
  const plain = named("points").filter(({ command }) => !command.includes("--guest"));
  expect(plain.flatMap(breaksIn)).toEqual(breaksOf({ quiesce: false }).map(nameOf));
  expect(named("points-qemu").flatMap(breaksIn)).toEqual(breaksOf({ quiesce: true }).map(nameOf));
});

test.each(["plain", "layers", "libvirt"])("the %s week has the seeds 1 to 100", (kind) => {
  const seeds = named(`week-${kind}`).flatMap((step) => {
    const [from, count = 0] = [...valuesOf("--from", step), ...valuesOf("--seeds", step)].map(Number);
    return Array.from({ length: count }, (_, index) => from! + index);
  });
  expect(seeds).toEqual(Array.from({ length: 100 }, (_, index) => index + 1));
});
