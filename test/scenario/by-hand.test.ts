/**
 * Plays the scripts in `by-hand/`: the rows of PROTOCOL.md §5.1 and §7.1 as commands, each with the output that it must give.
 * Output is indented by four spaces, and a line that begins with `#` is a comment.
 *
 *     skip to LINE      run without output until the next step's line begins with LINE
 *     skip past LINE    the same, and run that step, too
 *     run [to LINE]     run until nothing is left to do, or until that step
 *     connect, cut      the link comes, or is lost with the messages on it
 *     kill A|B          the daemon dies; `restart A|B` starts it from its journal
 *     write N…, read N  the guest writes blocks, or reads a missing one
 *     cancel, status
 *
 * Every script begins with a connected source that has written blocks 0 to 3. Two running guests, or a lost write at
 * `status`, fail it whatever the text says. `UPDATE_SCENARIOS=1 npx vitest run test/scenario` writes the output anew.
 */

import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { expect, it } from "vitest";
import { FAULT_POINTS } from "../../node/errors/fault-points.ts";
import { type HostName, TwoMachines } from "./two-machines.ts";

const FOLDER = join(import.meta.dirname, "by-hand");
const STEPS_MAX = 1000;

/** Returns the lines of the steps that ran. */
function run(machines: TwoMachines, until?: string): string[] {
  const lines: string[] = [];
  for (let count = 0; count < STEPS_MAX; count++) {
    const step = machines.next();
    if (step === undefined && until !== undefined)
      throw new Error(`"${until}" never came: ${lines.join("; ")}`);
    if (step === undefined || (until !== undefined && step.line.startsWith(until))) return lines;
    step.run();
    if (step.line !== "") lines.push(step.line);
  }
  throw new Error("the machines never rest");
}

function obey(machines: TwoMachines, command: string): string[] {
  const [verb, ...words] = command.split(" ");
  const line = words.slice(1).join(" ");
  if (verb === "run") return run(machines, line || undefined);
  if (verb === "status") return machines.status();
  if (verb === "skip") {
    run(machines, line);
    if (words[0] === "past") machines.next()!.run();
  } else if (verb === "connect" || verb === "cut" || verb === "cancel") machines[verb]();
  else if (verb === "kill" || verb === "restart") machines[verb](words[0] as HostName);
  else if (verb === "write") machines.write(words.map(Number));
  else if (verb === "read") machines.read(Number(words[0]));
  else throw new Error(`unknown command: ${command}`);
  return [];
}

function play(script: string): string {
  const machines = new TwoMachines();
  machines.connect();
  const lines = script.split("\n").filter((line) => !line.startsWith("    "));
  return lines
    .flatMap((line) =>
      line === "" || line.startsWith("#")
        ? [line]
        : [line, ...obey(machines, line).map((said) => `    ${said}`)],
    )
    .join("\n");
}

const scripts = readdirSync(FOLDER);

it.each(scripts)("the script %s gives its output", (name) => {
  const path = join(FOLDER, name);
  const played = play(readFileSync(path, "utf8"));
  if (process.env.UPDATE_SCENARIOS === "1") writeFileSync(path, played);
  expect(played).toBe(readFileSync(path, "utf8"));
});

it("every fault point of a migration's two sides has a script", () => {
  const points = Object.keys(FAULT_POINTS).filter((point) => /^(source|destination)-(?!point-)/.test(point));
  expect(points.length).toBeGreaterThan(20);
  expect(points.filter((point) => !scripts.includes(`killed-at-${point}.txt`))).toEqual([]);
});
