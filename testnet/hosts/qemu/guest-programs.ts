/** Packs programs of this machine, with their libraries, as an addition to a guest's initramfs. */

import { execFile } from "node:child_process";
import { readFile, realpath } from "node:fs/promises";
import { basename, delimiter, join } from "node:path";
import { promisify } from "node:util";
import { type ArchiveEntry, MODE } from "./guest-image.ts";

/** Returns the path of an installed program, whose Debian package has its name. */
export async function programPath(name: string): Promise<string> {
  for (const folder of (process.env.PATH ?? "").split(delimiter)) {
    const path = await realpath(join(folder, name)).catch(() => undefined);
    if (path !== undefined) return path;
  }
  throw new Error(`${name} is needed: apt-get install ${name}`);
}

/**
 * Returns the programs in `bin`, and their libraries. These keep the paths that they have on this machine, because the
 * loader looks for them there.
 */
export async function programEntries(programs: readonly string[]): Promise<ArchiveEntry[]> {
  const files = new Map(programs.map((from) => [`bin/${basename(from)}`, from]));
  for (const program of programs) {
    const { stdout } = await promisify(execFile)("ldd", [program]);
    const missing = /(\S+) => not found/.exec(stdout)?.[1];
    if (missing !== undefined) throw new Error(`${basename(program)} needs ${missing}: install its package`);
    for (const [, path] of stdout.matchAll(/(\/\S+) \(0x/g)) files.set(path!.slice(1), path!);
  }
  const folders = new Set([...files.keys()].flatMap(foldersOf));
  return [
    ...[...folders].toSorted().map((path) => ({ path, mode: MODE.folder, data: Buffer.alloc(0) })),
    ...(await Promise.all(
      [...files].map(async ([path, from]) => ({ path, mode: MODE.executable, data: await readFile(from) })),
    )),
  ];
}

/** Returns all folders above a path: `a` and `a/b` for `a/b/c`. */
function foldersOf(path: string): string[] {
  const parts = path.split("/").slice(0, -1);
  return parts.map((_, index) => parts.slice(0, index + 1).join("/"));
}
