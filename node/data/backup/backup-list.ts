/** Reads and writes `backup.json`, which says what the images in a backup folder contain. */

import { once } from "node:events";
import { statSync } from "node:fs";
import { stat } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { z } from "zod";
import { errnoOf } from "../../../storage/errors.ts";
import { readSmallFile } from "../../system/handed-text.ts";
import { replaceFile } from "../../system/replace-file.ts";

export const LIST = "backup.json";
/** A VM's settings have at most 2^20 characters, and JSON writes at most six bytes for one. */
const LIST_BYTES_MAX = 8 << 20;

const ImageName = z.string().regex(/^[\w.-]+\.(?:raw|qcow2)$/);

/**
 * An entry without `name` only claims a file name for a backup in progress. `asWritten`: the image's size and
 * modification time after the backup. If they differ now, another program changed it.
 */
const Image = z.looseObject({
  name: z.string().optional(),
  file: ImageName,
  asWritten: z.string().optional(),
});

/** The description of one complete backup. `generation` is missing in folders of version 5344a258 and before. */
const described = {
  point: z.string(),
  takenAt: z.string().refine((text) => !Number.isNaN(Date.parse(text))),
  generation: z.int().optional(),
  hypervisor: z.string(),
  memoryBytes: z.int(),
  config: z.string(),
};

/**
 * A backup that is completely in the folder, but not yet in the images. An image with `how: "new"` is in `FILE.new`
 * until that is renamed. For one with `how: "changes"`, `FILE.changes` has the blocks that differ from the former
 * backup. `asWritten` is that of `FILE.new`, which the rename keeps. `retired`: the images of disks that the VM no
 * longer has, with their new names.
 */
const NextBackup = z.object({
  ...described,
  vbds: z.array(
    z.object({
      name: z.string(),
      file: ImageName,
      sizeBytes: z.int(),
      how: z.enum(["new", "changes"]),
      asWritten: z.string().optional(),
      /** The size of the file that the backup builds on: the new file, or the image that gets the changes. */
      baseBytes: z.int().optional(),
    }),
  ),
  retired: z.array(z.object({ from: ImageName, to: ImageName })),
});
export type NextBackup = z.infer<typeof NextBackup>;

const BackupList = z.looseObject({
  domain: z.string(),
  name: z.string(),
  ...z.object(described).partial().shape,
  vbds: z.array(Image),
  next: NextBackup.optional(),
});
export type BackupList = z.infer<typeof BackupList>;

/** Returns undefined if the folder has no list, and "damaged" if the file is not a list. Throws the system's errors. */
export async function readList(folder: string): Promise<BackupList | "damaged" | undefined> {
  const path = join(folder, LIST);
  const found = await stat(path).catch((error: unknown) => {
    if (errnoOf(error) !== "ENOENT") throw error;
    return undefined;
  });
  if (found === undefined) return undefined;
  // Read only a regular file: reading a pipe would wait for ever.
  if (!found.isFile() || found.size > LIST_BYTES_MAX) return "damaged";
  const bytes = readSmallFile(path, LIST_BYTES_MAX);
  try {
    // The decoder drops a byte order mark, which an editor may have added.
    return BackupList.parse(JSON.parse(new TextDecoder().decode(bytes)));
  } catch {
    return "damaged";
  }
}

export function listText(list: BackupList): string {
  return `${JSON.stringify(list, null, 2)}\n`;
}

export function writeList(folder: string, list: BackupList): Promise<void> {
  return replaceFile(join(folder, LIST), listText(list));
}

/** Returns the file's size and modification time, for `asWritten`. */
export function stampOf(path: string): string | undefined {
  const found = statSync(path, { bigint: true, throwIfNoEntry: false });
  return found && `${found.size} ${found.mtimeNs}`;
}

export function formatOf(file: string): "raw" | "qcow2" {
  return file.endsWith(".qcow2") ? "qcow2" : "raw";
}

/**
 * Keeps other backups and restores out of the folder. Returns a function that unlocks it; undefined if it is in use.
 */
export async function lockFolder(folder: string): Promise<(() => void) | undefined> {
  // Lock with an abstract unix socket, which the kernel releases however this process ends.
  const { dev, ino } = statSync(folder);
  const lock = createServer().listen(`\0sojourn-backup-${dev}-${ino}`).unref();
  return once(lock, "listening").then(
    () => () => void lock.close(),
    () => undefined,
  );
}
