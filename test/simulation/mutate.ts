/**
 * `mutate.ts [--points] [--seeds N] [--only TEXT] [--part I/N]`: breaks one line at a time in a copy of the code, and runs
 * the simulation on it until a seed fails. Such a change is called a mutant. Exit code 1 if the simulation does not find a
 * mutant and no reason for that is stated, if the line to change no longer exists, or if the mutant does not run.
 */
import { execFile } from "node:child_process";
import { cpSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { optionsOf } from "./command-line.ts";
import { MUTANTS, type Mutant } from "./mutants.ts";
import { POINT_MUTANTS } from "./points/mutants.ts";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const COPIED = [
  "protocol",
  "storage",
  "node/data/migration/source/last-writes.ts",
  "node/data/migration/source/carried-blocks.ts",
  "node/data/transfer/block-runs.ts",
  "node/system/overridden.ts",
  "test/simulation",
  "package.json",
];
/** The simulation of points runs the daemon's own parts, which need npm packages. */
const COPIED_FOR_POINTS = [
  ...COPIED,
  "node",
  "test/storage/metadata/memory-metadata.ts",
  "test/node/transport/memory-network.ts",
];
const WORKERS = 2;
/** The simulation of guards gets this many times the seeds, because its worlds are that much quicker. */
const GUARD_SEEDS_FACTOR = 50;
/**
 * A simulation that runs for longer than this is ended. A bug that makes it run for ever counts as found. All seeds
 * take less time, even on a busy machine.
 */
const HANG_MS = 1_800_000;

/** With such an error the mutant is no valid program, so the simulation has found nothing. */
const DOES_NOT_RUN = /SyntaxError|ReferenceError|is not defined|is not a function|ERR_MODULE_NOT_FOUND/;

type Verdict = { mutant: Mutant; fate: string; isFine: boolean };

const values = optionsOf("usage: npm run mutate -- [--points] [--seeds 2000] [--only TEXT] [--part 1/4]", {
  points: { type: "boolean", default: false },
  seeds: { type: "string" },
  only: { type: "string", default: "" },
  part: { type: "string", default: "1/1" },
});
const [part = 0, parts = 0] = /^\d+\/\d+$/.test(values.part) ? values.part.split("/").map(Number) : [];
if (part < 1 || part > parts) throw new Error("--part takes a part and the number of parts, such as 1/4");
const folder = mkdtempSync(join(tmpdir(), "sojourn-mutants-"));
try {
  const wanted = (values.points ? POINT_MUTANTS : MUTANTS).filter(
    ({ name, file }, index) => `${file} ${name}`.includes(values.only) && index % parts === part - 1,
  );
  if (wanted.length === 0) throw new Error("no mutant matches --only and --part");
  await checkUnbroken(wanted, join(folder, "unbroken"));
  const queue = wanted.entries();
  const verdicts: Verdict[] = [];
  await Promise.all(
    Array.from({ length: WORKERS }, async () => {
      for (const [index, mutant] of queue) {
        const verdict = await tryMutant(mutant, join(folder, String(index)));
        console.log(rowOf(verdict));
        verdicts.push(verdict);
      }
    }),
  );
  const dead = verdicts.filter(({ fate, isFine }) => isFine && !fate.startsWith("SURVIVED")).length;
  console.log(`${wanted.length} mutants, ${dead} killed`);
  if (verdicts.some(({ isFine }) => !isFine)) process.exitCode = 1;
} finally {
  rmSync(folder, { recursive: true, force: true });
}

/** A simulation that fails on an unchanged copy would kill every mutant. */
async function checkUnbroken(mutants: readonly Mutant[], copy: string): Promise<void> {
  copyCode(copy);
  const simulations = [...new Set(mutants.map(isOfFailover))];
  for (const fate of await Promise.all(simulations.map((isGuard) => runUntilFailure(copy, isGuard)))) {
    if (fate !== undefined) throw new Error(`the unbroken code fails: ${fate}`);
  }
}

function isOfFailover({ file }: Mutant): boolean {
  return file.includes("/failover/");
}

function copyCode(copy: string): void {
  for (const path of values.points ? COPIED_FOR_POINTS : COPIED)
    cpSync(join(ROOT, path), join(copy, path), { recursive: true });
  if (values.points) symlinkSync(join(ROOT, "node_modules"), join(copy, "node_modules"));
}

async function tryMutant(mutant: Mutant, copy: string): Promise<Verdict> {
  copyCode(copy);
  const path = join(copy, mutant.file);
  const text = readFileSync(path, "utf8");
  if (text.split(mutant.find).length !== 2) {
    return { mutant, fate: "NOT FOUND exactly once", isFine: false };
  }
  writeFileSync(
    path,
    text.replace(mutant.find, () => mutant.replace),
  );
  const fate = await runUntilFailure(copy, isOfFailover(mutant));
  rmSync(copy, { recursive: true, force: true });
  if (DOES_NOT_RUN.test(fate ?? "")) return { mutant, fate: `DOES NOT RUN: ${fate}`, isFine: false };
  if (fate !== undefined) return { mutant, fate, isFine: true };
  const { survives } = mutant;
  return { mutant, fate: `SURVIVED: ${survives ?? "nobody knows why"}`, isFine: survives !== undefined };
}

/**
 * Runs the simulation on the changed copy of the code. Returns how the first failing seed failed; undefined if none
 * did.
 */
function runUntilFailure(copy: string, isGuard: boolean): Promise<string | undefined> {
  const seeds = String(
    Number(values.seeds ?? (values.points ? 200 : 2000)) * (isGuard ? GUARD_SEEDS_FACTOR : 1),
  );
  const arguments_ = [
    `test/simulation/${values.points ? "points/" : ""}run.ts`,
    ...(isGuard ? ["failover"] : []),
    "--worker",
    "--until-failure",
    "--from",
    "1",
  ];
  return new Promise((resolve) => {
    execFile(
      process.execPath,
      [...arguments_, "--seeds", seeds],
      { cwd: copy, timeout: HANG_MS, killSignal: "SIGKILL", maxBuffer: 64 << 20 },
      (error, stdout, stderr) => {
        const line = stdout.split("\n").find((text) => text.startsWith("{"));
        if (line === undefined) {
          resolve(error?.killed ? "hangs" : `crash: ${firstErrorLine(stderr)}`);
          return;
        }
        const [failure] = JSON.parse(line).failures as { seed: number; kind: string; summary: string }[];
        resolve(failure && `seed ${failure.seed}, ${failure.kind}: ${failure.summary}`);
      },
    );
  });
}

function firstErrorLine(stderr: string): string {
  return stderr.split("\n").find((line) => line.includes("Error")) ?? stderr.slice(0, 100);
}

function rowOf({ mutant, fate }: Verdict): string {
  return `${mutant.file.padEnd(36)} ${mutant.name.padEnd(76)} ${fate.slice(0, 140)}`;
}
