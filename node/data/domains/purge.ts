/** Removes what this host keeps of a domain, except for files that Sojourn did not create. */

import { existsSync } from "node:fs";
import { readdir, rm } from "node:fs/promises";
import { dirname, join } from "node:path";
import type { Metadata } from "../../../storage/metadata.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { removeUndoLogs } from "../protection/undo-files.ts";

/**
 * Returns the files and devices that it did not delete: vbds that the user provided, and files that were set aside
 * when another host had adopted the domain. The record is removed last, so an interrupted purge can be repeated.
 * `spared`: files that stay in any case.
 */
export async function removeDomain(
  { metadata, paths }: { metadata: Metadata; paths: HostPaths },
  id: string,
  spared: readonly string[] = [],
): Promise<string[]> {
  const folder = paths.domainFolder(id);
  const left: string[] = [];
  for (const { name, path } of await metadata.vbds.list(id)) {
    if (dirname(path) === folder && !spared.includes(path)) await rm(path, { force: true });
    else if (existsSync(path)) left.push(path);
    for (const log of [paths.dirtyLog(id, name), paths.presenceLog(id, name)]) await rm(log, { force: true });
  }
  await rm(paths.keptMemory(id), { force: true });
  await removeUndoLogs(paths, id);
  const aside = await readdir(folder).catch(() => []);
  if (aside.length === 0) await rm(folder, { recursive: true, force: true });
  await metadata.domains.remove(id, { sync: true });
  return [...new Set([...left, ...aside.map((name) => join(folder, name))])];
}
