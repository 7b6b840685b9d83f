/** The release gate. testnet/README.md explains its rules. */

import { execFileSync } from "node:child_process";
import { commandOf, exitCodeOf, Runner, type Surroundings } from "./runner.ts";
import { named, type Step } from "./step.ts";

export type Gate = {
  /** Installs and builds what the steps use. */
  setup: Step;
  steps: readonly Step[];
};

/** Returns the exit code. */
export function releaseCheck(args: readonly string[], gate: Gate, around: Surroundings): Promise<number> {
  return exitCodeOf(around, async () => {
    const list = gate.steps.map(({ name, minutes, command }) => `  ${name} (${minutes} min): ${command}`);
    const { args: names } = commandOf("npm run release:check --", around)
      .description("runs all that a release must pass, in this checkout")
      .argument("[step...]", "only these steps; `week` also stands for all that begin with `week-`")
      .addHelpText("after", `\nSteps:\n${list.join("\n")}`)
      .parse(args, { from: "user" });
    const steps = named(gate.steps, names);
    const commit = cleanCommit(around.root);
    const runner = new Runner(around);
    if ((await runner.run(gate.setup)) !== "passed") return false;
    const open: string[] = [];
    for (const step of steps) if ((await runner.run(step)) !== "passed") open.push(step.name);
    around.write(`\n${steps.length - open.length} of ${steps.length} steps passed.\n`);
    if (open.length > 0) around.write(`Not passed: ${open.join(" ")}\n`);
    if (open.length > 0 || names.length > 0) return open.length === 0;
    const isReleasable = commit !== undefined && commit === cleanCommit(around.root);
    around.write(
      isReleasable
        ? `release ${commit}\n`
        : "The checkout was not one unchanged commit. Commit all changes, and run the gate again.\n",
    );
    return isReleasable;
  });
}

/** Returns the checkout's commit; undefined if it has uncommitted changes. */
function cleanCommit(root: string): string | undefined {
  const git = (...args: string[]): string =>
    execFileSync("git", args, { cwd: root, encoding: "utf8" }).trim();
  return git("status", "--porcelain") === "" ? git("rev-parse", "HEAD") : undefined;
}
