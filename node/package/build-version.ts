/**
 * The version of a Debian package. apt installs a package only if its version is higher than the installed one's, so each
 * build has to have a version of its own: `0.4.0+20261222.130145.612` is the 612th commit, made at that time in UTC.
 *
 * The time comes first because a shallow clone does not know the number of its commits.
 */

import { type ExecFileSyncOptionsWithStringEncoding, execFileSync } from "node:child_process";
import { globSync, statSync } from "node:fs";
import { join } from "node:path";

/** The files from which the package is made. */
const SOURCES = ["package.json", "package-lock.json", "node/**", "protocol/**", "storage/**"];

/**
 * Returns the version of this build. `root`: the checkout, or the sources without their history. `release`: the version
 * in package.json.
 */
export function buildVersion(root: string, release: string): string {
  // Debian marks a pre-release with a tilde: 1.0-rc.1 becomes 1.0~rc.1.
  const base = release.replaceAll("-", "~");
  const commit = git(root, "log", "-1", "--format=%ct %H");
  if (commit === undefined) return `${base}+${timeText(newest(root, globSync(SOURCES, { cwd: root })))}`;
  const [seconds = "", hash = ""] = commit.split(" ");
  const version = `${base}+${timeText(Number(seconds))}.${git(root, "rev-list", "--count", hash)}`;
  const changed =
    git(root, "ls-files", "--modified", "--others", "--exclude-standard", "--", ...SOURCES) ?? "";
  if (changed === "") return version;
  // The sources differ from the commit: the time of the last change tells such builds apart.
  return `${version}.${timeText(newest(root, changed.split("\n")))}`;
}

/** Returns git's answer; undefined if `root` is not the top folder of a checkout. */
function git(root: string, ...args: readonly string[]): string | undefined {
  try {
    const options: ExecFileSyncOptionsWithStringEncoding = {
      cwd: root,
      encoding: "utf8",
      stdio: ["ignore", "pipe", "ignore"],
    };
    // The sources may lie in a folder of another repository.
    if (execFileSync("git", ["rev-parse", "--show-prefix"], options).trim() !== "") return undefined;
    return execFileSync("git", args, options).trim();
  } catch {
    return undefined;
  }
}

/** Returns when the newest of the files was changed, in seconds. For a deleted file, the time of `root` counts. */
function newest(root: string, paths: readonly string[]): number {
  const times = paths.map(
    (path) => (statSync(join(root, path), { throwIfNoEntry: false }) ?? statSync(root)).mtimeMs,
  );
  return Math.floor(Math.max(...times) / 1000);
}

function timeText(seconds: number): string {
  return new Date(seconds * 1000).toISOString().slice(0, 19).replace(/[-:]/g, "").replace("T", ".");
}
