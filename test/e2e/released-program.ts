/**
 * Builds released versions of the program from this repository's history, with this checkout's packages. People use data
 * folders and hosts of these versions, so the present version must work with them.
 */

import { execFile, spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, mkdtemp, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { buildPackage } from "../../testnet/harness/executable.ts";

/** The released versions, the oldest first. `.ci/run` fetches them where the history is not whole. */
const RELEASED = {
  e57dcd9: "e57dcd961876e710d46e7a79630cda727d781cf5",
  de56945: "de56945afeaba99e9095e474c273e731b37415bc",
  "5344a258": "5344a2584809e28637942863fa4a33e0cdb1deb8",
  b772e3d4: "b772e3d490155b1dc505819deca58c5d88e026f1",
  e5120dfa: "e5120dfaf74f51fa41faa78f20e20862edf7bcb5",
  "46c5462d": "46c5462d27273aac19b6c2f333207777dc2c97e4",
} as const;
export type ReleasedVersion = keyof typeof RELEASED;

const ROOT = join(import.meta.dirname, "..", "..");
const CACHE = join(ROOT, ".cache", "released");

/** The reason why a released version cannot be built here; undefined if it can. */
export function whyMissing(version: ReleasedVersion): string | undefined {
  const commit = RELEASED[version];
  return existsSync(programOf(version).executable) || git("cat-file", "-e", `${commit}^{commit}`)
    ? undefined
    : `this clone's history lacks ${version}: \`git fetch --depth=1 origin ${commit}\` brings it`;
}

/** Returns the folder in which the program is built. */
export async function releasedSources(version: ReleasedVersion): Promise<string> {
  await releasedProgram(version);
  return join(CACHE, version);
}

/** Builds the program, unless this checkout has done so before. */
export async function releasedProgram(version: ReleasedVersion): Promise<{ executable: string }> {
  const program = programOf(version);
  if (existsSync(program.executable)) return program;
  await mkdir(CACHE, { recursive: true });
  // Build in a new folder, and rename it when it is complete: another test run may be building the program at the
  // same time.
  const folder = await mkdtemp(join(CACHE, "new-"));
  try {
    const archive = join(folder, "sources.tar");
    const parts = ["node", "protocol", "storage", "package.json", "rolldown.config.ts"];
    await run("git", ["-C", ROOT, "archive", "-o", archive, RELEASED[version], ...parts]);
    await run("tar", ["-xf", archive, "-C", folder]);
    await rm(archive);
    await buildPackage(folder);
    await rename(folder, join(CACHE, version));
  } catch (error) {
    await rm(folder, { recursive: true, force: true });
    if (!existsSync(program.executable)) throw error;
  }
  return program;
}

function programOf(version: ReleasedVersion): { executable: string } {
  return { executable: join(CACHE, version, "dist", "node", "bin.js") };
}

const run = promisify(execFile);

function git(...args: string[]): boolean {
  return spawnSync("git", ["-C", ROOT, ...args], { stdio: "ignore" }).status === 0;
}
