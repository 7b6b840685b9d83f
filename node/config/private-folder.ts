/**
 * Checks that no other user of this machine can change what the daemon trusts: its settings, its key, its cluster, and
 * the hooks, which are programs that it runs. A user who may write to a folder can replace everything in it, so all
 * folders above are checked, too.
 */

import { readFileSync } from "node:fs";
import { readdir, realpath, stat } from "node:fs/promises";
import { dirname, join, resolve } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { NodeError } from "../errors/errors.ts";
import { otherMembers, userName } from "../system/accounts.ts";
import type { NodeConfig } from "./config.ts";
import { allowedHostsFile, clusterFile, configFile, keyFile, tokenFile } from "./data-folder.ts";
import { hostPaths } from "./host-paths.ts";

const GROUP_WRITES = 0o020;
const OTHERS_WRITE = 0o002;
const STICKY = 0o1000;
const ROOT = 0;

/** A file or folder that another user may change. */
export type Weakness = { path: string; reason: string; remedy: string };

/** Throws FOLDER_UNGUARDED, with the first file or folder that another user may change. */
export async function checkPrivate(dataDir: string): Promise<void> {
  refuse(await weaknessOf(dataDir));
}

/**
 * Checks that no other user can change the files outside the data folder that the settings name: the hooks, and the
 * key of the HTTP interface. Throws FOLDER_UNGUARDED.
 */
export async function checkNamed({ hooks, http }: Pick<NodeConfig, "hooks" | "http">): Promise<void> {
  const programs = hooks.folder === undefined ? [] : await withEntries(hooks.folder);
  refuse(await firstWeakness([...programs, ...Object.values(http.tls ?? {})]));
}

export async function weaknessOf(dataDir: string, uid?: number): Promise<Weakness | undefined> {
  const { metadata, runDir, vbds, kernels, hooks } = hostPaths(dataDir);
  const files = [configFile, keyFile, clusterFile, tokenFile, allowedHostsFile].map((fileIn) =>
    fileIn(dataDir),
  );
  // Also check the folders of the journal, the sockets, the disks and the kernels: a user who could change them could make
  // the daemon open any file. They may be world-writable if they have the sticky bit, as the root of a tmpfs mounted there
  // has: other users then cannot replace our files.
  const mounts = [metadata, runDir, vbds, kernels];
  return (
    (await firstWeakness([dataDir, ...files, ...(await withEntries(hooks))], { uid })) ??
    (await firstWeakness(mounts, { uid, mayBeSticky: true }))
  );
}

/**
 * Finds a world-writable path among `path`, its entries and the folders above it. A path that only belongs to another
 * user does not count, because that may be intended.
 */
export async function opennessOf(path: string): Promise<Weakness | undefined> {
  return firstWeakness(await withEntries(path), { isForEveryone: true });
}

function refuse(weakness: Weakness | undefined): void {
  if (weakness !== undefined) throw new NodeError("FOLDER_UNGUARDED", weakness);
}

async function withEntries(folder: string): Promise<string[]> {
  // The folder may not exist yet, or be closed to this user. It is examined itself in any case.
  return [folder, ...(await readdir(folder).catch(() => [])).map((name) => join(folder, name))];
}

async function firstWeakness(
  trusted: readonly string[],
  {
    uid = process.getuid?.() ?? ROOT,
    mayBeSticky = false,
    isForEveryone = false,
  }: { uid?: number | undefined; mayBeSticky?: boolean; isForEveryone?: boolean } = {},
): Promise<Weakness | undefined> {
  const seen = new Set<string>();
  for (const path of trusted) {
    for (const { name, isAbove } of await wayTo(path)) {
      if (seen.has(name)) continue;
      seen.add(name);
      const weakness = await examine(name, { mayBeSticky: mayBeSticky || isAbove, uid, isForEveryone });
      if (weakness !== undefined) return weakness;
    }
  }
  return undefined;
}

/**
 * Returns the path and every folder above it, the path first. If a part is a symbolic link, returns both the folder
 * that contains the link and the link's target.
 */
async function wayTo(path: string): Promise<{ name: string; isAbove: boolean }[]> {
  const way: { name: string; isAbove: boolean }[] = [];
  for (let part = resolve(path); ; part = dirname(part)) {
    // A part that is missing or out of reach is guarded by the folders above it, which come next.
    const real = await realpath(part).catch(() => undefined);
    for (let name = real; name !== undefined; name = name === dirname(name) ? undefined : dirname(name)) {
      way.push({ name, isAbove: part !== resolve(path) || name !== real });
    }
    if (part === dirname(part)) return way;
  }
}

async function examine(
  path: string,
  { mayBeSticky, uid, isForEveryone }: { mayBeSticky: boolean; uid: number; isForEveryone: boolean },
): Promise<Weakness | undefined> {
  // A path that cannot be reached cannot be used either.
  const found = await stat(path).catch(() => undefined);
  if (found === undefined) return undefined;
  const { mode, uid: owner, gid } = found;
  if (!isForEveryone && owner !== ROOT && owner !== uid && !isOutside(owner)) {
    const reason = `belongs to ${await userName(owner)}`;
    return { path, reason, remedy: toType`chown ${(await userName(uid)).replace("uid ", "")} ${path}` };
  }
  // In a folder with the sticky bit, such as /tmp, users can rename and remove only their own files, so the folder is
  // safe.
  if (mayBeSticky && (mode & STICKY) !== 0) return undefined;
  if ((mode & OTHERS_WRITE) !== 0) {
    return { path, reason: "can be changed by every user", remedy: toType`chmod go-w ${path}` };
  }
  if ((mode & GROUP_WRITES) === 0 || isForEveryone) return undefined;
  // Many distributions give each user a group of his own, and make his files writable by that group. That is safe if
  // nobody else is in the group.
  const members = await otherMembers(gid, [ROOT, uid]);
  if (members === undefined || members.length === 0) return undefined;
  const reason = `can be changed by ${members.slice(0, 3).join(", ")}${members.length > 3 ? " and others" : ""}`;
  return { path, reason, remedy: toType`chmod g-w ${path}` };
}

/**
 * Whether the owner is a user from outside this container. All such users appear under a single id, and no process in
 * the container can become that user. So the machine that runs the container decides who may change the file.
 */
function isOutside(owner: number): boolean {
  try {
    const overflow = Number(readFileSync("/proc/sys/kernel/overflowuid", "latin1"));
    return (
      owner === overflow && !/^\s*0\s+0\s+4294967295\s*$/.test(readFileSync("/proc/self/uid_map", "latin1"))
    );
  } catch {
    return false;
  }
}
