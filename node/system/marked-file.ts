/**
 * Writes and recognises Sojourn's files in system folders. Each has a line that marks it as Sojourn's. A file without
 * that line belongs to someone else, and is neither overwritten nor removed.
 */

import { createHash } from "node:crypto";
import { chmodSync, lstatSync, readFileSync, renameSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { makeFolder } from "./make-folder.ts";
import { withLabels } from "./selinux.ts";

export const MARK = "Written by Sojourn; changes are overwritten.";

/**
 * What is at the file's path. `same`: Sojourn's file, with the expected text and mode. `ours`: Sojourn's file, but
 * with another text or mode. `foreign`: a file without Sojourn's mark.
 */
export type FileState = "absent" | "same" | "ours" | "foreign";

export function fileState(path: string, { text, mode }: { text: string; mode: number }): FileState {
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found === undefined) return "absent";
  if (!found.isFile()) return "foreign";
  const there = readFileSync(path, "utf8");
  if (there === text && (found.mode & 0o777) === mode) return "same";
  return there.includes(MARK) ? "ours" : "foreign";
}

/**
 * Writes one of Sojourn's files, or replaces it as a whole, so that no reader ever sees a part of it. Check
 * `fileState` first. `label`: the file's SELinux label, if it must differ from its folder's.
 */
export function writeMarked(
  path: string,
  { text, mode, label = "" }: { text: string; mode: number; label?: string },
): void {
  makeFolder(dirname(path));
  withLabels({ file: label }, () => writeFileSync(`${path}.new`, text, { mode }));
  // Set the mode again, because the umask may have removed permissions.
  chmodSync(`${path}.new`, mode);
  renameSync(`${path}.new`, path);
}

/** The last line of a text that `withChecksum` returned. */
const CHECKSUM_LINE = /(?<=\n)# Checksum of the lines above: ([0-9a-f]+)\n$/;

/** Appends a checksum line, so that `hasOwnChecksum` can detect later edits. */
export function withChecksum(text: string): string {
  return `${text}# Checksum of the lines above: ${checksumOf(text)}\n`;
}

/** Whether the text is unchanged since `withChecksum` returned it. */
export function hasOwnChecksum(text: string): boolean {
  const line = CHECKSUM_LINE.exec(text);
  return line !== null && line[1] === checksumOf(text.slice(0, line.index));
}

export function checksumOf(text: string): string {
  return createHash("sha256").update(text).digest("hex").slice(0, 16);
}
