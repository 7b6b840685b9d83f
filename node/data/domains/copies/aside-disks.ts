/**
 * Lists and deletes the disks that this host set aside when another host took their VM over, or when it was given up in
 * post-copy (`recovery/aside.ts`). The VM's history names them, also after `destroy --purge`.
 */

import { statSync } from "node:fs";
import { basename } from "node:path";
import { lastNodeOf, nodeOfPath } from "../../../../storage/files/file-identity.ts";
import type { AsideDisk } from "../../../../storage/metadata/migration-history.ts";
import type { PurgeDeps } from "./purge.ts";

/** `isOwn`: Sojourn has created the file or volume. `name`: the disk's name, if the path has it. */
type FoundDisk = AsideDisk & { name: string; isOwn: boolean };

const ASIDE_SUFFIX = /\.aside-(\d+)-\d+$/;

/** Leaves out the files and devices that are gone, or are a disk of a VM again. */
export async function asideDisks(deps: PurgeDeps): Promise<FoundDisk[]> {
  const { history, vbds } = deps.metadata;
  const disks = (await history.asideDisks()).filter(({ path }) => {
    const info = statSync(path, { throwIfNoEntry: false });
    // A file that was missing at the takeover was not renamed, so an unrelated file may have its path now.
    return info !== undefined && (info.isBlockDevice() || ASIDE_SUFFIX.test(path));
  });
  if (disks.length === 0) return [];
  const used = new Set(await Promise.all((await vbds.list()).map(({ path }) => lastNodeOf(path))));
  return disks
    .filter(({ path }) => !used.has(nodeOfPath(path)))
    .map((disk) => {
      const path = disk.path.replace(ASIDE_SUFFIX, "");
      const name = basename(path)
        .replace(`sojourn-${disk.domain}-`, "")
        .replace(/\.img(\.\d+)?$/, "");
      // Prefer the generation in the file's name: the history's is higher if the new owner has skipped some.
      const generation = Number(ASIDE_SUFFIX.exec(disk.path)?.[1] ?? disk.generation);
      return { ...disk, name, generation, isOwn: deps.domains.vbds.gate.isOwn({ ...disk, name }) };
    });
}

/** Returns false if the disk stays: it is in use, or the user's own, which is only forgotten. */
export async function removeAsideDisk(deps: PurgeDeps, disk: FoundDisk): Promise<boolean> {
  // To rescue its data, a user may have mounted the disk, or given it to a libvirt VM.
  const isDeleted = await deps.domains.vbds.gate.remove(disk, { isLeftOver: true });
  if (isDeleted || !disk.isOwn) await deps.metadata.history.forgetAsideDisk(disk);
  return isDeleted;
}
