/**
 * Reads and writes `backup.json`, which says what the images in a backup folder contain
 * (protocol/formats/backup-format.md). A list with checksums has one of its own, and a spare copy.
 */

import { hash } from "node:crypto";
import { existsSync, statSync } from "node:fs";
import { rm, stat } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { SumSeal } from "../../../storage/sums/sum-seal.ts";
import { readSmallFile } from "../../system/handed-text.ts";
import { replaceFile } from "../../system/replace-file.ts";
import { parseKeep } from "../../system/retention.ts";
import { formatSize } from "../../system/sizes.ts";

export const LIST = "backup.json";
const SPARE = `${LIST}.spare`;
/** The list has the VM's settings once for each state. Those of a libvirt VM usually take about 30 KiB. */
export const LIST_BYTES_MAX: number = 64 << 20;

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

const Time = z.string().refine((text) => !Number.isNaN(Date.parse(text)));

const FileSums = z.object({
  seal: SumSeal,
  /** An image's length after the merge. */
  fileBytes: z.int().optional(),
  /** The block at which the next backup's check begins. */
  checkFrom: z.int().min(0).optional(),
  changesSha256: z.string().optional(),
  /** The offsets of the blocks that were in an open conflict, and of which the image has the VM's version. */
  doubted: z.array(z.int().min(0)).optional(),
});
export type FileSums = z.infer<typeof FileSums>;

/** Checksum metadata. Earlier versions drop this field before they change an image, so it is never stale. */
const Sums = z.object({
  files: z.record(z.string().regex(/^[\w.-]+$/), FileSums),
  /** When a backup last checked a slice of the files. */
  checkedAt: Time,
  /** Set by `listText`. */
  listSha256: z.string().optional(),
});

/** A disk that the backup lacks on purpose. `index`: its place among the VM's disks. `sizeBytes`: what the guest sees. */
const LeftOutDisk = z.object({
  name: z.string(),
  format: z.enum(["raw", "qcow2"]),
  index: z.int().min(0),
  sizeBytes: z.int().min(1),
});
export type LeftOutDisk = z.infer<typeof LeftOutDisk>;

/** The description of one complete backup. `generation` is missing in folders of version 5344a258 and before. */
const described = {
  point: z.string(),
  takenAt: Time,
  generation: z.int().optional(),
  hypervisor: z.string(),
  memoryBytes: z.int(),
  config: z.string(),
  leftOut: z.array(LeftOutDisk).optional(),
  sums: Sums.optional(),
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

/** `savedBlocks`: how many blocks its undo log has at least. Without any, there is no file. */
const OlderDisk = z.object({
  name: z.string(),
  file: ImageName,
  sizeBytes: z.int().min(BLOCK_SIZE_BYTES),
  savedBlocks: z.int().min(0),
  doubted: FileSums.shape.doubted,
});
export type OlderDisk = z.infer<typeof OlderDisk>;

/** A state before that of the images. `id` is a part of the names of its undo logs. */
const OlderState = z
  .object(described)
  .omit({ sums: true })
  .extend({
    id: z.string().regex(/^\d{8}T\d{6}-[0-9a-f]{8}$/),
    domain: z.string(),
    name: z.string(),
    vbds: z.array(OlderDisk),
  });
export type OlderState = z.infer<typeof OlderState>;

/** `keep`: the last rule that a user has given. `states`: oldest first. */
const History = z.object({
  keep: z.string().refine((text) => parseKeep(text) !== undefined),
  states: z.array(OlderState),
});
export type History = z.infer<typeof History>;

const BackupList = z.looseObject({
  domain: z.string(),
  name: z.string(),
  ...z.object(described).partial().shape,
  vbds: z.array(Image),
  next: NextBackup.optional(),
  history: History.optional(),
});
export type BackupList = z.infer<typeof BackupList>;

/**
 * `spare`: `backup.json` is damaged or missing, and `list` is its copy. That is out of date if an earlier version has
 * written to the folder since. `damaged`: there is no sound list; `list` has what still parses, without sums.
 */
export type ExaminedList =
  | { state: "sound" | "spare"; list: BackupList }
  | { state: "damaged"; list?: BackupList }
  | { state: "missing"; list?: undefined };

/** Reads and validates `backup.json`, falling back to its spare copy. File system errors are thrown unchanged. */
export async function examineList(folder: string): Promise<ExaminedList> {
  const first = await examineFile(join(folder, LIST));
  if (first === "foreign") return { state: "damaged" };
  if (first.state === "sound") return first;
  const spare = await examineFile(join(folder, SPARE));
  if (spare === "foreign" || spare.state !== "sound") return first;
  // The user may have deleted the list and the images, to begin anew.
  const hasImages = spare.list.vbds.some(({ file }) => existsSync(join(folder, file)));
  return first.state === "damaged" || hasImages ? { state: "spare", list: spare.list } : first;
}

/** Returns undefined if the folder has no list. Throws the system's errors. */
export async function readList(folder: string): Promise<BackupList | "damaged" | undefined> {
  const { state, list } = await examineList(folder);
  return state === "damaged" ? state : list;
}

/** Returns a warning for each image that has blocks which a check of the VM had put in doubt. */
export function doubtedTexts(list: BackupList): string[] {
  return Object.entries((list.next ?? list).sums?.files ?? {}).flatMap(([file, { doubted = [] }]) =>
    doubtedText(file, doubted),
  );
}

export function doubtedText(file: string, doubted: readonly number[]): string[] {
  if (doubted.length === 0) return [];
  return [
    `${formatSize(doubted.length * BLOCK_SIZE_BYTES)} of ${file}, from byte ${doubted[0]}, may be damaged: a check of the VM had found a conflict there before this backup`,
  ];
}

export function listProblemOf({ state }: ExaminedList): string | undefined {
  if (state === "spare") return `${LIST} is damaged, edited or missing, so its copy ${SPARE} is used`;
  return state === "sound" ? undefined : `${LIST} is ${state}`;
}

async function examineFile(path: string): Promise<ExaminedList | "foreign"> {
  let bytes: Uint8Array;
  try {
    const found = await stat(path);
    // Read only a regular file: reading a pipe would wait for ever.
    if (!found.isFile() || found.size > LIST_BYTES_MAX) return "foreign";
    bytes = readSmallFile(path, LIST_BYTES_MAX);
  } catch (error) {
    if (errnoOf(error) === "ENOENT") return { state: "missing" };
    if (errnoOf(error) === "EIO") return { state: "damaged" };
    throw error;
  }
  try {
    // The decoder drops a byte order mark, which an editor may have added.
    const { disks, ...fields } = JSON.parse(new TextDecoder().decode(bytes));
    const asStored = (disks === undefined ? fields : { ...fields, vbds: disks }) as BackupList;
    const list = BackupList.parse(asStored);
    const { sums } = list.next ?? list;
    // The keys `sums` and `next` may themselves be corrupted.
    const isSound = sums
      ? sums.listSha256 === sha256Of(asStored)
      : !JSON.stringify(asStored).includes('"listSha256":');
    if (isSound) return { state: "sound", list };
    (list.next ?? list).sums = undefined;
    return { state: "damaged", list };
  } catch {
    return { state: "damaged" };
  }
}

/** Hashes the list, except `asWritten` and unnamed entries: earlier versions change those without updating `sums`. */
function sha256Of(list: BackupList): string {
  const named = list.vbds.filter(({ name }) => name !== undefined).map(({ asWritten: _, ...image }) => image);
  const text = JSON.stringify(list.next ? list : { ...list, vbds: named }, (key, value: unknown) => {
    if (key === "listSha256") return undefined;
    if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
    return Object.fromEntries(Object.entries(value).toSorted(([one], [other]) => (one < other ? -1 : 1)));
  });
  return hash("sha256", text);
}

export function listText(list: BackupList): string {
  const stored = structuredClone(list);
  const { sums } = stored.next ?? stored;
  if (sums !== undefined) sums.listSha256 = sha256Of(list);
  // An earlier release would break the older states, and remove a disk that is left out. It refuses a list without `vbds`.
  const isNewer = (stored.history ?? (stored.next ?? stored).leftOut) !== undefined;
  const { vbds: disks, ...fields } = stored;
  return `${JSON.stringify(isNewer ? { ...fields, disks } : stored, null, 2)}\n`;
}

export async function writeList(folder: string, list: BackupList): Promise<void> {
  const [text, spare] = [listText(list), join(folder, SPARE)];
  await replaceFile(join(folder, LIST), text);
  await rm(spare, { force: true });
  // Ignore the error: the disk may be full, and the backup is whole without the copy.
  if ((list.next ?? list).sums !== undefined) await replaceFile(spare, text).catch(() => undefined);
}

/** Returns the file's size and modification time, for `asWritten`. */
export function stampOf(path: string): string | undefined {
  const found = statSync(path, { bigint: true, throwIfNoEntry: false });
  return found && `${found.size} ${found.mtimeNs}`;
}

/** Returns the list's time as a part of a file's name. */
export function timeInName({ takenAt = new Date().toISOString() }: BackupList): string {
  return takenAt.replaceAll(/[^\dT]/g, "").slice(0, 15);
}

export function formatOf(file: string): "raw" | "qcow2" {
  return file.endsWith(".qcow2") ? "qcow2" : "raw";
}
