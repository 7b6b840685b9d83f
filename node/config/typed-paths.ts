/** Checks that a path from a user means the file that the user meant. Commands and the daemon both ask here. */

import type { Stats } from "node:fs";
import { readlink, stat } from "node:fs/promises";
import { dirname, isAbsolute, join, resolve } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { errnoOf } from "../../storage/errors.ts";
import { NodeError, usage } from "../errors/errors.ts";
import { pathMeant } from "../system/handed-text.ts";

/**
 * A URL, an address of scp, rclone or restic, or a Windows share. As for scp, a colon before the first slash marks an
 * address, but not the colons of a time of day.
 */
const ADDRESS = /^[^/]*(?:(?<!\d\d):|:(?!\d\d(?!\d)))|^\\\\/;

/** `/dev/fd` and `/dev/stdin` are links into these folders, which differ from process to process. */
const OWN_PROCESS = ["/proc/self", "/proc/thread-self"];
/** Linux follows at most this many links in one path. */
const LINKS_MAX = 40;

/** Returns the absolute path that the user typed. Throws USAGE if it is empty, FILE_UNUSABLE for a remote address. */
export function typedPath(text: string): string {
  if (text.trim() === "") throw usage("the path is empty");
  const path = pathMeant(text);
  if (!ADDRESS.test(path)) return resolve(path);
  throw new NodeError("FILE_UNUSABLE", {
    path,
    reason: "it looks like an address on another machine, and only local paths work here",
    remedy: `mount that storage, and name the path below its mount point; for a local path of this name, type ./${path}`,
  });
}

/**
 * Throws FILE_UNUSABLE unless the absolute path can be opened again, by any process, without waiting for another one.
 * Accepts a missing file: the caller knows what to say about that.
 */
export async function refuseFleeting(path: string): Promise<void> {
  const remedy = "name a file or a folder on a disk; save a program's output to a file first";
  if (await leadsIntoOwnProcess(path)) {
    const reason = "it means another file in each process, as the paths of `<(…)` and /dev/stdin do";
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
  }
  // Ignore the error: the caller meets it when it opens the file.
  const kind = await stat(path).then(streamKindOf, () => undefined);
  if (kind !== undefined) throw new NodeError("FILE_UNUSABLE", { path, reason: `it is ${kind}`, remedy });
}

/** Returns the absolute path of a file or folder that a command opens more than once. Throws as the functions above. */
export async function lastingPath(text: string): Promise<string> {
  const path = typedPath(text);
  await refuseFleeting(path);
  return path;
}

/** Like `lastingPath`, for a file or folder that the command may create. The folder above it must exist. */
export async function newPath(text: string): Promise<string> {
  const path = await lastingPath(text);
  const parent = dirname(path);
  // Ignore other errors: the caller meets them when it creates the file.
  const isMissing = await stat(parent).then(
    () => false,
    (error: unknown) => errnoOf(error) === "ENOENT",
  );
  if (!isMissing) return path;
  throw new NodeError("FILE_UNUSABLE", {
    path,
    reason: `there is no folder ${parent}`,
    remedy: `check the name, and that its disk is mounted; if the folder is new, create it with ${toType`mkdir -p ${parent}`}`,
  });
}

function streamKindOf(found: Stats): string | undefined {
  if (found.isFIFO()) return "a pipe";
  if (found.isSocket()) return "a socket";
  return found.isCharacterDevice() ? "a character device" : undefined;
}

/** Follows the path part by part, as the kernel does. `realpath` would replace `self` by this process's id. */
async function leadsIntoOwnProcess(path: string): Promise<boolean> {
  const parts = path.split("/");
  let [reached, links] = ["/", 0];
  while (parts.length > 0 && links <= LINKS_MAX) {
    const next = join(reached, parts.shift()!);
    if (OWN_PROCESS.includes(next)) return true;
    // This fails for all that is not a link.
    const target = await readlink(next).catch(() => undefined);
    if (target === undefined) {
      reached = next;
      continue;
    }
    links++;
    if (isAbsolute(target)) reached = "/";
    parts.unshift(...target.split("/"));
  }
  return false;
}
