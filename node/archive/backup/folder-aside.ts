/**
 * Keeps a backup that has writes which the VM has lost in an adoption. It goes to a subfolder, which `restore` reads like
 * any backup folder. Its files are hard links where the file system has them: a backup never writes through one.
 */

import { link, mkdir, rename, rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { errnoOf } from "../../../storage/errors.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import type { Backup } from "../../contract/api.ts";
import { copyToFile } from "../../data/attachment/copy-file.ts";
import { type BackupList, stampOf, writeList } from "../../formats/backup/backup-list.ts";
import { imagesIn, layersIn } from "../../formats/backup/folder-files.ts";
import type { TakeSpace } from "../../formats/backup/image-blocks.ts";

/** The errors of a file system without hard links, and of a link to another user's file. */
const NO_LINK: readonly (string | undefined)[] = ["EPERM", "ENOTSUP", "EOPNOTSUPP", "ENOSYS", "EMLINK"];

/** Whether the VM, as `backup` has it, may lack writes that the folder has. */
export function mayBeLost(list: BackupList, { domain, setbacks = [] }: Backup): boolean {
  if (list.takenAt === undefined || list.point === undefined || list.domain !== domain) return false;
  const generation = list.generation ?? Number.parseInt(list.point, 10);
  const atMs = Date.parse(list.takenAt);
  return setbacks.some(
    ({ generation: begun, fromGeneration, fromAt }) =>
      generation < begun &&
      (generation - fromGeneration || (fromAt === undefined ? 0 : atMs - Date.parse(fromAt))) > 0,
  );
}

/** Makes `aside` a durable copy of the folder's backup, unless an earlier attempt has done so. */
export async function keepAside(
  folder: string,
  { list, aside, take }: { list: BackupList; aside: string; take: TakeSpace },
): Promise<void> {
  if (isPresent(aside)) return;
  const unfinished = `${aside}.new`;
  await rm(unfinished, { recursive: true, force: true });
  await mkdir(unfinished, { mode: 0o700 });
  try {
    const files = [...imagesIn(folder, list), ...layersIn(folder, list)];
    for (const path of files.flatMap(({ path, sums }) => (sums === undefined ? [path] : [path, sums.path])))
      if (isPresent(path)) await linkOrCopy(path, join(unfinished, basename(path)), take);
    // A copy has another time than its original, which is no sign of a change.
    const vbds = list.vbds.map((image) =>
      image.asWritten === stampOf(join(folder, image.file))
        ? { ...image, asWritten: stampOf(join(unfinished, image.file)) }
        : image,
    );
    await writeList(unfinished, { ...list, vbds, history: undefined });
    await rename(unfinished, aside);
    syncDirectoryOf(aside);
  } finally {
    await rm(unfinished, { recursive: true, force: true });
  }
}

async function linkOrCopy(from: string, to: string, take: TakeSpace): Promise<void> {
  try {
    await link(from, to);
  } catch (error) {
    if (!NO_LINK.includes(errnoOf(error))) throw error;
    await copyToFile(from, to, { take });
  }
}
