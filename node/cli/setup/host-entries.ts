/**
 * Installs and removes Sojourn's files, links and folders in a host's system folders. Each file has a line that marks
 * it as Sojourn's (see marked-file.ts). All entries are checked first. If a file that is not Sojourn's is in the way,
 * nothing is changed.
 */

import {
  lstatSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmdirSync,
  rmSync,
  statSync,
  symlinkSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { NodeError } from "../../errors/errors.ts";
import { makeFolder } from "../../system/make-folder.ts";
import { fileState, hasOwnChecksum, MARK, writeMarked } from "../../system/marked-file.ts";

/** A file, link or folder to install. `path`: where it belongs on the host. `what`: a description for the user. */
export type HostEntry = { path: string; what: string } & (
  | { kind: "file"; text: string; mode: number; label?: string }
  | { kind: "link"; target: string }
  | { kind: "folder"; mode: number }
);

export type Step = {
  action: "write" | "rewrite" | "link" | "make" | "remove" | "leave";
  path: string;
  what: string;
};

export type PlannedStep = Step & { entry: HostEntry };

/**
 * Plans the steps that install all missing or outdated entries. Also plans the removal of the `needless` entries of earlier
 * runs, unless an administrator has edited them. Throws SETUP_FOREIGN.
 */
export function stepsToSetUp(
  entries: readonly HostEntry[],
  root: string,
  needless: readonly HostEntry[] = [],
): PlannedStep[] {
  const foreign: string[] = [];
  const steps = entries.flatMap((entry): PlannedStep[] => {
    const action = actionFor(entry, join(root, entry.path));
    if (action === "foreign") foreign.push(entry.path);
    if (action === "foreign" || action === undefined) return [];
    return [{ action, path: entry.path, what: entry.what, entry }];
  });
  if (foreign.length > 0) throw new NodeError("SETUP_FOREIGN", { paths: foreign });
  const removals = stepsToUndo(needless, root, hasOwnChecksum).filter(({ action }) => action === "remove");
  return [...steps, ...removals];
}

/**
 * Plans the steps that remove Sojourn's files, links and folders. A step `leave` is for something that stays: a file
 * that is not Sojourn's, or a folder that still has other files.
 */
export function stepsToUndo(
  entries: readonly HostEntry[],
  root: string,
  isOurText: (text: string) => boolean = (text) => text.includes(MARK),
): PlannedStep[] {
  const removed = new Set<string>();
  return entries.toReversed().flatMap((entry): PlannedStep[] => {
    const path = join(root, entry.path);
    if (lstatSync(path, { throwIfNoEntry: false }) === undefined) return [];
    const isOurs = mayBeRemoved(entry, path, { removed, isOurText });
    if (isOurs) removed.add(path);
    return [{ action: isOurs ? "remove" : "leave", path: entry.path, what: entry.what, entry }];
  });
}

/** Carries out the planned steps. Throws the system's error, such as EACCES. */
export function takeSteps(steps: readonly PlannedStep[], root: string): void {
  for (const { action, entry } of steps) {
    const path = join(root, entry.path);
    if (action === "leave") continue;
    if (action === "remove") entry.kind === "folder" ? rmdirSync(path) : rmSync(path);
    else if (entry.kind === "file") writeMarked(path, entry);
    else if (entry.kind === "folder") makeFolder(path, entry.mode);
    else {
      makeFolder(dirname(path));
      symlinkSync(entry.target, path);
    }
  }
}

const FILE_ACTIONS = { absent: "write", same: undefined, ours: "rewrite", foreign: "foreign" } as const;

function actionFor(entry: HostEntry, path: string): Step["action"] | "foreign" | undefined {
  if (entry.kind === "file") {
    return FILE_ACTIONS[fileState(path, entry)];
  }
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found === undefined) return entry.kind === "link" ? "link" : "make";
  // A folder that was moved may have left a link in its place.
  if (entry.kind === "folder")
    return statSync(path, { throwIfNoEntry: false })?.isDirectory() ? undefined : "foreign";
  return found.isSymbolicLink() && readlinkSync(path) === entry.target ? undefined : "foreign";
}

function mayBeRemoved(
  entry: HostEntry,
  path: string,
  { removed, isOurText }: { removed: ReadonlySet<string>; isOurText: (text: string) => boolean },
): boolean {
  const found = lstatSync(path);
  if (entry.kind === "folder")
    return found.isDirectory() && readdirSync(path).every((name) => removed.has(join(path, name)));
  if (entry.kind === "link") return found.isSymbolicLink() && readlinkSync(path) === entry.target;
  return found.isFile() && isOurText(readFileSync(path, "utf8"));
}
