/** `npm run testnet` lists the labs. `npm run testnet -- LAB [options]` runs one. */

import { spawnSync } from "node:child_process";
import { join } from "node:path";
import { formatTable } from "../node/cli/output.ts";
import { lackOf } from "./gate/needs.ts";
import { LABS, type Lab, type LabName } from "./labs.ts";

/** A lab's module either runs when it is imported, and reads `process.argv`, or it exports `LAB`. */
type LabModule = { LAB?: { options: string; run(args: readonly string[]): Promise<void> } };

function listing(): string {
  const table = formatTable<[string, Lab]>(
    [
      { title: "LAB", cell: ([name]) => name },
      { title: "MINUTES", align: "right", cell: ([, { minutes }]) => String(minutes) },
      { title: "WHAT IT SHOWS", cell: ([, { shows }]) => shows },
      { title: "NEEDS", cell: ([, { needs }]) => needs.map(({ name }) => name).join(", ") },
    ],
    Object.entries(LABS),
  );
  return `usage: npm run testnet -- LAB [options]

${table}
MINUTES: of a run without options, on two cores. \`npm run testnet -- LAB --help\` has a lab's options.
\`npm run bench\` has the benchmarks.
`;
}

async function run(name: LabName, args: readonly string[]): Promise<void> {
  const file = join(import.meta.dirname, LABS[name].file);
  const wantsHelp = args.includes("--help");
  const lack = wantsHelp ? undefined : lackOf(LABS[name].needs);
  if (lack !== undefined) {
    process.stderr.write(`The lab ${name} ${lack}\n`);
    process.exitCode = 2;
    return;
  }
  if (file.endsWith(".sh")) {
    // A script's first comment is its help.
    const [program, ...words] = wantsHelp
      ? ["sed", "-n", "1d; /^#/!q; s/^# \\?//p", file]
      : ["bash", file, ...args];
    process.exitCode = spawnSync(program!, words, { stdio: "inherit" }).status ?? 1;
    return;
  }
  process.argv = [process.execPath, file, ...args];
  const { LAB } = (await import(file)) as LabModule;
  if (LAB === undefined) return;
  if (wantsHelp) process.stdout.write(`usage: npm run testnet -- ${name} ${LAB.options}\n`);
  else await LAB.run(args);
}

const [name, ...args] = process.argv.slice(2);
if (name === undefined || name === "--help") process.stdout.write(listing());
else if (Object.hasOwn(LABS, name)) await run(name as LabName, args);
else {
  process.stderr.write(`There is no lab ${name}.\n${listing()}`);
  process.exitCode = 2;
}
