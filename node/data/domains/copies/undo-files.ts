/** Deletes undo logs: the files that keep the blocks which points have overwritten in this host's copies. */

import { rm } from "node:fs/promises";
import { join } from "node:path";
import { StorageError } from "../../../../storage/errors.ts";
import { namesIn } from "../../../../storage/files/missing.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import type { Gate } from "../disks/gate/gate.ts";

/** Deletes the undo logs of the VM's disks, except those with one of these names. */
export async function removeUndoLogs(
  paths: Pick<HostPaths, "domainFolder">,
  domain: string,
  except: readonly string[] = [],
): Promise<void> {
  const folder = paths.domainFolder(domain);
  for (const name of await namesIn(folder)) {
    const end = /\.undo-([0-9a-f-]+)$/.exec(name)?.[1];
    if (end !== undefined && !except.includes(end)) await rm(join(folder, name), { force: true });
  }
}

/** The name prefix of a folder with recovery points that were set aside (`replicas/set-aside.ts`). */
export const SET_ASIDE_PREFIX = "points-";

/** Returns the VM's folders with recovery points that were set aside. */
export async function setAsideFolders(
  paths: Pick<HostPaths, "domainFolder">,
  domain: string,
): Promise<string[]> {
  const folder = paths.domainFolder(domain);
  // Match the whole name, so that the files of a disk whose name has the same prefix are not listed.
  const pattern = new RegExp(`^${SET_ASIDE_PREFIX}[0-9a-f-]{36}$`);
  const names = await namesIn(folder);
  return names.filter((name) => pattern.test(name)).map((name) => join(folder, name));
}

/** The list of the points in such a folder. */
export const MANIFEST = "points.json";

/** Deletes a folder with recovery points that were set aside. It stays if a user has given one of its images to a VM. */
export async function removeSetAside(gate: Gate, domain: string, folder: string): Promise<void> {
  const images = (await namesIn(folder)).filter((name) => /\.(raw|qcow2)$/.test(name));
  // Delete the list first, so that a crash cannot leave points that are listed and lack files.
  const files = [MANIFEST, ...images].map((name) => join(folder, name));
  if (await gate.removeStates(domain, files)) await rm(folder, { recursive: true, force: true });
}

/** Rethrows all errors but that of a damaged undo log. */
export function unlessDamaged(error: unknown): undefined {
  if (!(error instanceof StorageError) || error.code !== "STORAGE_CORRUPT") throw error;
}
