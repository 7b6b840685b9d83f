/** Runs the `sojourn` executable for the scenarios: as daemon, and for the commands that form a cluster. */

import { execFile } from "node:child_process";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { Terminal } from "./terminal.ts";

const ROOT = join(import.meta.dirname, "..", "..");
const NODE_MAJOR_MIN = 24;

/**
 * Which version of the program to run. `sources`: this checkout's sources, or the bundle of them that
 * `SOJOURN_BUNDLE` names. `built`: the package that users install;
 * run `npm run build` after each change. `executable`: any other version.
 */
export type Build = "sources" | "built" | { readonly executable: string };

/**
 * Returns the whole command line of a command. `within` is put before it, for example to enter a network namespace.
 */
export function commandLine(
  args: readonly string[],
  { build = "sources", within = [] }: { build?: Build; within?: readonly string[] } = {},
): readonly string[] {
  return [...within, nodeExecutable(), executableOf(build), ...args];
}

let terminal: Terminal | undefined;

/** Returns the terminal for commands of the build `sources`. It saves most of their CPU time, which is their start. */
export function sharedTerminal(): Terminal {
  terminal ??= new Terminal({ executable: executableOf("sources"), env: environmentOf() });
  return terminal;
}

/** Runs a command and returns the JSON that it prints. Rejects with the command's error message. */
export async function sojournJson(
  args: readonly string[],
  how: { build?: Build; within?: readonly string[] },
): Promise<Record<string, unknown>> {
  const { build = "sources", within = [] } = how;
  // Labs start real processes: idle ones would disturb their measurements.
  if (build === "sources" && within.length === 0 && process.env.VITEST !== undefined) {
    const { code, stdout, stderr } = await sharedTerminal().type({ args: [...args, "--json"] });
    if (code !== 0) throw new Error(`sojourn ${args[0]} failed: ${stderr}`);
    return JSON.parse(stdout) as Record<string, unknown>;
  }
  const [command = "", ...rest] = commandLine([...args, "--json"], how);
  const { stdout } = await promisify(execFile)(command, rest, {
    env: environmentOf(how.build),
    maxBuffer: 64 << 20,
  });
  return JSON.parse(stdout) as Record<string, unknown>;
}

/**
 * Returns the environment variables that the program needs besides those of its start. Compiling the sources takes more
 * than half of a process's start, so processes that run from sources share a compile cache. The built package has none,
 * because a cache takes 15 MiB in each process.
 */
export function environmentOf(build: Build = "sources"): Record<string, string> {
  // Node finds cached code by its file's path, so the cache of a bundle is deleted with the bundle.
  const folder = process.env.SOJOURN_BUNDLE ?? join(ROOT, ".cache");
  const cache = build === "sources" ? { NODE_COMPILE_CACHE: join(folder, "compiled") } : {};
  return { PATH: process.env.PATH ?? "", ...cache };
}

export function executableOf(build: Build): string {
  if (typeof build === "object") return build.executable;
  const bundle = build === "built" ? join(ROOT, "dist") : process.env.SOJOURN_BUNDLE;
  return bundle === undefined ? join(ROOT, "node", "bin.ts") : join(bundle, "node", "bin.js");
}

/** Builds the package that users install. `root` is the checkout to build it from, by default this one. */
export async function buildPackage(root = ROOT, into = "dist"): Promise<void> {
  const rolldown = join(ROOT, "node_modules", ".bin", "rolldown");
  await promisify(execFile)(rolldown, ["-c"], {
    cwd: root,
    env: { PATH: `${dirname(nodeExecutable())}:${process.env.PATH ?? ""}`, SOJOURN_DIST: into },
  });
}

/**
 * Returns the path of a Node to run the program: the one that runs this process if it is new enough, or else the one
 * from the npm package.
 */
function nodeExecutable(): string {
  if (Number.parseInt(process.versions.node, 10) >= NODE_MAJOR_MIN) return process.execPath;
  const require = createRequire(import.meta.url);
  return join(dirname(require.resolve("node/package.json")), "bin", "node");
}
