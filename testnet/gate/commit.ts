/** The commit that the gate checks, and its clone. */

import { execFileSync, spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { renameSync, rmSync } from "node:fs";
import { isPresent } from "../../storage/files/missing.ts";
import { RECORD_FILE } from "./record.ts";

export type Commit = {
  id: string;
  /** Covers the names, modes and contents of all tracked files, except Markdown and the gate's record. */
  hash: string;
};

export function headOf(root: string): Commit {
  const id = git(root, "rev-parse", "HEAD").trim();
  const files = git(root, "ls-tree", "-r", "-z", id)
    .split("\0")
    .filter((line) => isHashed(line.slice(line.indexOf("\t") + 1)));
  return { id, hash: createHash("sha256").update(files.join("\0")).digest("hex").slice(0, 16) };
}

/** Returns the tracked files that differ from the last commit, and would change its hash. */
export function uncommitted(root: string): string[] {
  return git(root, "diff", "--name-only", "--no-renames", "-z", "HEAD").split("\0").filter(isHashed);
}

/** Returns the hashed files that differ between two commits, without tests and labs. Throws if a commit is missing. */
export function productChanges(root: string, from: string, to: string): string[] {
  return git(root, "diff", "--name-only", "--no-renames", "-z", from, to, "--")
    .split("\0")
    .filter((path) => isHashed(path) && !/^(?:test|testnet)\//.test(path));
}

/** Makes `clone` a clean checkout of the commit. Only the downloads and images in its `.cache` stay. */
export function checkOut(root: string, clone: string, { id }: Commit): void {
  if (!isPresent(clone)) {
    const partial = `${clone}.partial`;
    rmSync(partial, { recursive: true, force: true });
    git(root, "clone", "--quiet", "--no-checkout", root, partial);
    renameSync(partial, clone);
  }
  git(clone, "fetch", "--quiet", "--update-shallow", root, id);
  // Some steps clone the clone, and need a branch for that.
  git(clone, "checkout", "--quiet", "--force", "-B", "gate", id);
  git(clone, "clean", "--quiet", "-ffdx", "--exclude=/.cache");
}

/** Returns the versions of the clone's program, and of what it runs on. */
export function versionsIn(clone: string): Record<string, string> {
  const commands = {
    sojourn: `sed -n 's/^  "version": "\\(.*\\)",$/\\1/p' package.json`,
    node: "PATH=node_modules/.bin:$PATH node --version",
    linux: "uname -rm",
    system: '. /etc/os-release && echo "$PRETTY_NAME"',
    qemu: "qemu-system-x86_64 --version | awk 'NR == 1 { print $4 }'",
  };
  const versions = Object.entries(commands).map(([name, command]) => [
    name,
    spawnSync("sh", ["-c", command], { cwd: clone, encoding: "utf8" }).stdout.trim(),
  ]);
  return Object.fromEntries(versions.filter(([, version]) => version !== ""));
}

function isHashed(path: string): boolean {
  return path !== "" && !path.endsWith(".md") && path !== RECORD_FILE;
}

function git(folder: string, ...args: string[]): string {
  return execFileSync("git", ["-C", folder, ...args], {
    encoding: "utf8",
    stdio: "pipe",
    maxBuffer: 64 << 20,
  });
}
