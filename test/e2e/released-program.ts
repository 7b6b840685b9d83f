/** Builds a release from this repository's history, with this checkout's packages. Tests build only the last one. */

import { execFile, spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, mkdtemp, rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { buildPackage } from "../../testnet/harness/executable.ts";

/** The last release. `.ci/run` fetches it where the history is not whole. */
const LAST_RELEASE = "46c5462d27273aac19b6c2f333207777dc2c97e4";

const ROOT = join(import.meta.dirname, "..", "..");
const CACHE = join(ROOT, ".cache", "released");

/** The reason why a release cannot be built here; undefined if it can. */
export function whyMissing(commit: string): string | undefined {
  return existsSync(programOf(commit).executable) || git("cat-file", "-e", `${commit}^{commit}`)
    ? undefined
    : `this clone's history lacks ${commit}: \`git fetch --depth=1 origin ${LAST_RELEASE}\` brings the last release`;
}

/** Returns the folder in which the program is built. */
export async function releasedSources(commit: string): Promise<string> {
  await releasedProgram(commit);
  return join(CACHE, commit);
}

/** Builds the program, unless this checkout has done so before. */
export async function releasedProgram(commit: string): Promise<{ executable: string }> {
  if (process.env.VITEST !== undefined && !LAST_RELEASE.startsWith(commit))
    throw new Error(`${commit} is not the last release: test its data with an archive`);
  const program = programOf(commit);
  if (existsSync(program.executable)) return program;
  await mkdir(CACHE, { recursive: true });
  // Build in a new folder, and rename it when it is complete: another test run may be building the program at the
  // same time.
  const folder = await mkdtemp(join(CACHE, "new-"));
  try {
    const archive = join(folder, "sources.tar");
    const parts = ["node", "protocol", "storage", "package.json", "rolldown.config.ts"];
    await run("git", ["-C", ROOT, "archive", "-o", archive, commit, ...parts]);
    await run("tar", ["-xf", archive, "-C", folder]);
    await rm(archive);
    await buildPackage(folder);
    await rename(folder, join(CACHE, commit));
  } catch (error) {
    await rm(folder, { recursive: true, force: true });
    if (!existsSync(program.executable)) throw error;
  }
  return program;
}

function programOf(commit: string): { executable: string } {
  return { executable: join(CACHE, commit, "dist", "node", "bin.js") };
}

const run = promisify(execFile);

function git(...args: string[]): boolean {
  return spawnSync("git", ["-C", ROOT, ...args], { stdio: "ignore" }).status === 0;
}
