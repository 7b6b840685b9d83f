/** Keeps a backup off the file system below a mount point whose own disk is missing. */

import { realpath } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { NodeError } from "../../errors/errors.ts";
import { fstabFolders, mountOf, mountsOf } from "../../system/mounts.ts";

/**
 * Returns the mount point that holds the folder; undefined if that cannot be told. Throws BACKUP_FOLDER if a mount point
 * above it is empty: one of fstab, or the `expected` one.
 */
export async function mountHolding(
  folder: string,
  expected: string | undefined,
): Promise<string | undefined> {
  // The folder itself need not exist yet. Any other error shows when it is opened.
  const real = await realpath(folder)
    .catch(async () => join(await realpath(dirname(folder)), basename(folder)))
    .catch(() => folder);
  const mount = mountOf(real, mountsOf("self"))?.folder;
  if (mount === undefined) return undefined;
  const isMissing = (point: string): boolean =>
    `${real}/`.startsWith(`${point}/`) && point.length > mount.length;
  const listed = fstabFolders("/").find(isMissing);
  const missing = listed ?? [expected ?? []].flat().find(isMissing);
  if (missing === undefined) return mount;
  const accept =
    listed === undefined
      ? `type ${toType`sojourn allow --folder ${folder}`}`
      : "remove its line from /etc/fstab";
  throw new NodeError("BACKUP_FOLDER", {
    folder,
    reason: `${missing} is not mounted`,
    remedy: `mount it; if it is gone for good, ${accept}`,
  });
}
