/**
 * Keeps a backup of a VM in a folder: one image for each disk, and `backup.json`, which names their recovery point.
 * This runs in the command's process, which reads the disks as any NBD client does.
 *
 * The folder has one complete backup at every moment, whatever fails:
 *
 * 1. The new data and all checksums go to temporary files beside the images, which stay as they are. If the folder keeps
 *    older states, the blocks that will be overwritten go to undo logs (history-writer.ts).
 * 2. `backup.json` gets the field `next`. From now on, the images and the temporary files together are the new backup.
 * 3. The space that the changes need in the images is allocated. If it does not suffice, step 2 is undone.
 * 4. The images are replaced or patched, and `backup.json` describes them again.
 *
 * After an interruption, the next backup repeats steps 3 and 4, and a restore reads through the temporary files.
 */

import { lstatSync } from "node:fs";
import { mkdir, rename, rm, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { baseNameOf } from "../../../protocol/layers.ts";
import { isSameLineage } from "../../../protocol/lineage.ts";
import { errnoOf, isDiskFull, spaceLimitOf } from "../../../storage/errors.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import { SpaceMeter, spaceAt } from "../../../storage/files/free-space.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import type { Backup } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import {
  type BackupList,
  examineList,
  type FileSums,
  formatOf,
  LIST,
  LIST_BYTES_MAX,
  listText,
  type NextBackup,
  readList,
  stampOf,
  timeInName,
  writeList,
} from "../../formats/backup/backup-list.ts";
import { areChangesSound } from "../../formats/backup/changes-file.ts";
import { damageTexts, isSound, rangesText } from "../../formats/backup/folder-check.ts";
import { imagesIn, lostFileOf, sumFilesOf, temporaryFilesOf } from "../../formats/backup/folder-files.ts";
import type { TakeSpace } from "../../formats/backup/image-blocks.ts";
import { keepText, parseKeep } from "../../system/retention.ts";
import { formatSize } from "../../system/sizes.ts";
import { keepAside, mayBeLost } from "./folder-aside.ts";
import { FolderImage } from "./folder-image.ts";
import { dropLayers, keepLayer } from "./folder-layers.ts";
import { LOCK_FILE, lockFolder } from "./folder-lock.ts";
import { type Scrubbed, type ScrubOptions, scrubFolder } from "./folder-scrub.ts";
import { HistoryWriter, removeUnusedLogs } from "./history-writer.ts";
import type { PartialBackup } from "./left-out-disks.ts";
import { type NamedState, statesOf } from "./older-states.ts";

/** This file holds the space for the next `backup.json`, so that a full file system cannot prevent writing it. */
const BALLAST = `${LIST}.room`;
const BALLAST_EXTRA_BYTES = 64 << 10;

const OTHER_FOLDER = "name another folder, one for each VM; nothing was changed";

/** By the system's error code: the reason and the remedy. */
const SYSTEM_ERRORS: Readonly<Record<string, readonly [string, string]>> = {
  EROFS: ["its disk is mounted read-only", "mount it for writing, or name another folder"],
  EACCES: ["this user may not write there", "check the permissions of the folder and its files"],
  EPERM: ["this user may not write there", "check the permissions of the folder and its files"],
  ENOTDIR: ["its path, or a part of it, is a file and not a folder", "name another folder"],
  EIO: ["its disk reports an input/output error", "check the disk and its cable, or name another folder"],
};

export class BackupFolder {
  readonly path: string;
  readonly #unlock: () => void;
  #list: BackupList | undefined;
  /** The images of the backup in progress, by file name. */
  readonly #images = new Map<string, FolderImage>();
  /** The checksums of the backup in progress, by file name. */
  readonly #sums: Record<string, FileSums> = {};
  #scrubbed = new Map<string, Scrubbed>();
  #checkedAt = new Date().toISOString();
  /** True if `#list` is the spare copy, which may be older than the images. */
  #isSpare = false;
  /** Notes for the user about the damage that the backup in progress repairs. */
  readonly #mended: string[] = [];
  readonly #notes: string[] = [];
  /** Where the folder's present backup is kept, because the VM may have lost some of its writes. */
  #aside: string | undefined;
  /** The rule for older states; undefined if the folder keeps none. */
  #keep: string | undefined;

  private constructor(path: string, unlock: () => void) {
    this.path = path;
    this.#unlock = unlock;
  }

  /**
   * Creates the folder if it is missing, and finishes a backup that was interrupted. No other backup can use the folder
   * until `close`. Throws BACKUP_FOLDER.
   */
  static async open(path: string): Promise<BackupFolder> {
    try {
      await mkdir(path, { mode: 0o700 }).catch((error: unknown) => {
        if (errnoOf(error) !== "EEXIST") throw error;
      });
    } catch (error) {
      const [reason, remedy] = systemErrorOf(error) ?? [`it cannot be created (${messageOf(error)})`];
      refuse(path, reason, remedy);
    }
    const unlock = await lockFolder(path, { writes: true }).catch((error: unknown) => {
      const [reason, remedy] = systemErrorOf(error) ?? [
        `its ${LOCK_FILE} cannot be created (${messageOf(error)})`,
      ];
      return refuse(path, reason, remedy);
    });
    if (unlock === undefined)
      refuse(
        path,
        "another backup or a restore uses the folder now, on this host or another one",
        "wait until that has finished",
      );
    const folder = new BackupFolder(path, unlock);
    try {
      await folder.#load();
      return folder;
    } catch (error) {
      unlock();
      throw folder.explained(error);
    }
  }

  async #load(): Promise<void> {
    const { state, list } = await examineList(this.path);
    if (state === "damaged") refuse(this.path, `its ${LIST} is not Sojourn's, or is damaged`);
    this.#list = list;
    this.#keep = list?.history?.keep;
    this.#isSpare = state === "spare";
    if (this.#isSpare) this.#mended.push(`${LIST} is damaged, edited or missing`);
    if (list?.next === undefined) return;
    for (const { file, ...image } of list.next.vbds) {
      const shape = { ...image, layer: baseNameOf(list.next, image.name) };
      this.#images.set(file, new FolderImage(this.#pathOf(file), shape, () => undefined));
    }
    let harmed = lostFileOf(this.path, list.next);
    for (const { changes } of imagesIn(this.path, list))
      if (changes !== undefined && !(await areChangesSound(changes))) harmed ??= changes.path;
    if (harmed !== undefined) this.#mended.push(`${harmed} of an interrupted backup is missing or damaged`);
    // Keep a damaged, unfinished backup until the VM can be read again: a restore may still salvage it.
    if (harmed !== undefined || this.#isSpare) return;
    for (const image of this.#images.values()) await image.reserve();
    await this.#finish(list.next);
  }

  /** Forgets a backup that cannot be finished. The list then names no point, so the whole disks are read again. */
  async #giveUp({ next: _next, ...list }: BackupList): Promise<void> {
    await this.#write(list);
    await this.#removeTemporary();
    this.#images.clear();
  }

  /** The recovery point that the images hold; undefined if there are no images, or another program has changed them. */
  get base(): Pick<Backup, "point" | "takenAt"> | undefined {
    const { point, takenAt, vbds = [] } = this.#list ?? {};
    if (point === undefined || takenAt === undefined || this.#isSpare) return undefined;
    return vbds.every((image) => this.#isIntact(image)) ? { point, takenAt } : undefined;
  }

  /** The states that the folder has, oldest first. */
  get states(): NamedState[] {
    return this.#list === undefined ? [] : statesOf(this.#list);
  }

  /** The names of the files that hold the newest state's disks. */
  get images(): string[] {
    return this.#list?.vbds.flatMap(({ name, file }) => (name === undefined ? [] : [file])) ?? [];
  }

  /**
   * Throws BACKUP_FOLDER if the folder has a later state of the VM than `backup`. If the VM has gone on from an earlier
   * state than the folder's, `commit` keeps the folder's backup aside.
   */
  spareNewer(backup: Backup): void {
    const { domain, point, takenAt, generation, isCurrent } = backup;
    const list = this.#list;
    if (list?.takenAt === undefined || !isSameLineage(list.domain, domain)) return;
    // Compare generations first, because they do not depend on clocks. A restore restarts the VM's generation count.
    const ahead =
      list.domain !== domain || generation === undefined || list.generation === undefined
        ? 0
        : list.generation - generation;
    const isLater = isCurrent !== true && Date.parse(list.takenAt) > Date.parse(takenAt);
    if (ahead > 0 || (ahead === 0 && isLater))
      refuse(
        this.path,
        `the folder has point ${list.point} of ${list.takenAt}, which is newer than point ${point} of ${takenAt}`,
        "name another folder; or --replace-newer replaces that backup. Nothing was changed",
      );
    if (mayBeLost(list, backup)) this.#aside = this.#pathOf(`before-adoption-${timeInName(list)}`);
  }

  /**
   * Checks a slice of the folder. The backup then mends what is damaged. Call this before the daemon serves the disks, so
   * that it does not hold its snapshot meanwhile. Returns the number of bytes read.
   */
  async scrub(options: ScrubOptions): Promise<number> {
    this.#checkedAt = new Date(options.nowMs).toISOString();
    if (this.#list === undefined || this.#isSpare) return 0;
    this.#scrubbed = await scrubFolder(this.path, this.#list, options);
    return [...this.#scrubbed.values()].reduce((sum, { readBytes }) => sum + readBytes, 0);
  }

  /**
   * Reads new layers, and then the disks, or only their changes, into temporary files. Returns the number of bytes read.
   * `keep`: a new rule for older states, which holds for later backups too.
   */
  async read(backup: Backup, keep?: string): Promise<number> {
    const take = this.#meter(backup);
    await this.#claim(backup);
    this.#keep = keep ?? this.#keep;
    // Thin out first too, so that a shorter rule makes room on a full disk.
    await this.#thin(take, []);
    const { socketPath, layers = [], settings } = backup;
    let bytes = 0;
    for (const layer of layers) {
      const scrubbed = this.#scrubbed.get(layer.file);
      const { readBytes, seal, isReplaced } = await keepLayer(this.path, layer, {
        socketPath,
        take,
        scrubbed,
      });
      if (isReplaced && (scrubbed === undefined || isSound(scrubbed)))
        this.#mended.push(`${layer.file} is damaged`);
      this.#sums[layer.file] = { seal, checkFrom: scrubbed?.checkFrom };
      bytes += readBytes;
    }
    for (const { name: exportName, file, sizeBytes } of imagesOf(backup)) {
      const layer = baseNameOf(settings, exportName);
      const image = new FolderImage(this.#pathOf(file), { sizeBytes, layer }, take);
      this.#images.set(file, image);
      const isIncremental = backup.since !== undefined;
      const scrubbed = this.#scrubbed.get(file);
      const asidePath = this.#pathOf(`${file}.differed-${timeInName(this.#list!)}`);
      const { readBytes, conflicts, ...sums } = await image.read(
        { socketPath, exportName, isIncremental },
        { scrubbed, asidePath, doubted: (backup.doubted ?? []).filter(({ disk }) => disk === exportName) },
      );
      this.#sums[file] = { ...sums, checkFrom: scrubbed?.checkFrom };
      bytes += readBytes;
      if (isIncremental && image.how === "changes" && scrubbed === undefined)
        this.#notes.push(`${file} had no checksums yet, so all of it was compared with the VM`);
      if (conflicts.length > 0)
        this.#notes.push(
          `${rangesText(file, conflicts)} differed from the VM, although the guest did not write there: the backup or the VM's disk was damaged. The backup now equals the VM, and its former blocks are in ${asidePath}; ${toType`sojourn check ${backup.name}`} compares the VM with its replicas`,
        );
    }
    return bytes;
  }

  /**
   * Updates the images from the temporary files. Call this when the daemon has confirmed that the data read is valid.
   * Returns notes for the user.
   */
  async commit(backup: PartialBackup): Promise<string[]> {
    const { domain, name, point, takenAt, generation, settings } = backup;
    const former = this.#list!;
    const images = [...this.#images.values()];
    const aside = this.#aside;
    if (aside !== undefined) await keepAside(this.path, { list: former, aside, take: this.#meter(backup) });
    const patched = new Set([...this.#images].flatMap(([file, { how }]) => (how === "changes" ? file : [])));
    for (const image of images) await image.patchClone();
    const vbds = imagesOf(backup).map(({ name, file, sizeBytes }) => {
      const { how } = this.#images.get(file)!;
      const [newFile] = temporaryFilesOf(this.#pathOf(file));
      const baseBytes = lstatSync(how === "new" ? newFile : this.#pathOf(file)).size;
      return { name, file, sizeBytes, how, baseBytes, ...(how === "new" && { asWritten: stampOf(newFile) }) };
    });
    const next: NextBackup = {
      point,
      takenAt,
      generation,
      ...settings,
      leftOut: backup.leftOut,
      vbds,
      retired: this.#retired(former),
      sums: { files: this.#sums, checkedAt: this.#checkedAt },
    };
    const writer = new HistoryWriter(this.path, this.#meter(backup));
    const history =
      this.#keep === undefined ? undefined : await writer.beforeMerge({ former, next, patched }, this.#keep);
    // Store no recovery point here. Earlier versions ignore `next`, and this makes them read the whole disks again.
    const pending = { domain, name, vbds: former.vbds.map(({ file }) => ({ file })), next, history };
    const intact = former.vbds.filter((image) => this.#isIntact(image));
    if (listText(pending).length > LIST_BYTES_MAX)
      throw new FolderFailure(
        `the settings of its states would take over ${formatSize(LIST_BYTES_MAX)}`,
        "keep fewer states",
      );
    await this.#holdSpace(listText(pending).length + listText(former).length);
    await this.#write(pending);
    try {
      for (const image of images) await image.reserve();
    } catch (error) {
      for (const image of images) await image.release();
      await rm(this.#pathOf(BALLAST), { force: true });
      const stamped = former.vbds.map((image) =>
        intact.includes(image) ? { ...image, asWritten: stampOf(this.#pathOf(image.file)) } : image,
      );
      await this.#write({ ...former, vbds: stamped });
      // The folder has that backup again, and a link to an image would make even --replace-newer copy the image.
      if (aside !== undefined && intact.length === former.vbds.length) await rm(aside, { recursive: true });
      throw error;
    }
    await this.#finish(next);
    const lacked = await this.#thin(this.#meter(backup), [
      { config: former.config ?? "" },
      ...(former.history?.states ?? []),
    ]);
    const isFirst = former.point === undefined;
    const isBesideGuests = spaceAt(this.path, backup.reserves ?? []).reserveBytes > 0;
    return [
      ...this.#damageNotes(),
      ...new Set([...this.#notes, ...writer.notes]),
      ...lacked,
      ...(aside === undefined
        ? []
        : [
            `${name} may have lost writes in an adoption, which the backup of ${former.takenAt} has; that backup stays in ${aside} until you delete it`,
          ]),
      ...next.retired.map(
        ({ from, to }) =>
          `${name} ${backup.leftOut?.some((disk) => from === `${disk.name}.${disk.format}`) ? "is backed up without" : "no longer has"} the disk of ${from}; its last backup stays in ${this.#pathOf(to)} until you delete it`,
      ),
      ...(isFirst && isBesideGuests
        ? [
            `${this.path} is on a file system that this host's VMs use; if another disk was meant, it is not mounted`,
          ]
        : []),
    ];
  }

  /** Drops the older states that the rule does not keep, and the layers that only they or `former` need. Returns notes. */
  async #thin(take: TakeSpace, former: readonly { config: string }[]): Promise<string[]> {
    const list = this.#list!;
    const { history: before, takenAt, config = "" } = list;
    if (takenAt === undefined) return [];
    if (before !== undefined) {
      const writer = new HistoryWriter(this.path, take);
      const thinned = await writer.thinned({ keep: this.#keep!, states: before.states }, { takenAt });
      this.#notes.push(...writer.notes);
      // With one state, the folder is a plain one again.
      const history = keepText(parseKeep(thinned.keep)!) === "1" ? undefined : thinned;
      if (!isDeepStrictEqual(history, before)) await this.#write({ ...list, history });
    }
    await removeUnusedLogs(this.path, this.#list!);
    return dropLayers(this.path, {
      former: [...former, ...(before?.states ?? [])],
      present: { config },
      older: this.#list!.history?.states ?? [],
    });
  }

  #damageNotes(): string[] {
    const mended = (text: string): string => `mended: ${text}`;
    const found = [...this.#scrubbed.values()].flatMap((check) => {
      const texts = damageTexts({ files: [check], problems: check.problems });
      return texts.map(
        check.file in this.#sums
          ? mended
          : (text) => `not mended, because the VM no longer has this file: ${text}`,
      );
    });
    const notes = [...this.#mended.map(mended), ...found];
    return notes.length === 0
      ? []
      : [`${this.path} was damaged or changed; its disk may be failing`, ...notes];
  }

  /** Turns a system error of `read` or `commit` into a message for the user. Returns other errors unchanged. */
  explained(error: unknown): unknown {
    const [reason, remedy] = systemErrorOf(error) ?? [];
    if (reason === undefined || remedy === undefined) return error;
    const isKept = this.#aside !== undefined && isDiskFull(error);
    return new NodeError("BACKUP_FOLDER", {
      folder: this.path,
      reason: reason + this.#contents(),
      remedy: isKept
        ? "free as much space there as the backup takes: it is kept, because the VM may have lost some of its writes in an adoption. Or --replace-newer replaces it"
        : remedy,
    });
  }

  /** Deletes the temporary files, unless they are a part of the folder's backup, and unlocks the folder. */
  async close(): Promise<void> {
    try {
      // Read the list again: a write that has failed may still have replaced it.
      const list = await readList(this.path);
      if (list === undefined || list === "damaged" || list.next !== undefined || this.#images.size === 0)
        return;
      await this.#removeTemporary();
      await removeUnusedLogs(this.path, list);
      if (!list.vbds.some(({ file }) => isPresent(this.#pathOf(file))) && statesOf(list).length === 0)
        await rm(this.#pathOf(LIST));
    } catch {
      // Ignore this error, so that the caller sees the one that ended the backup. The next backup deletes the rest.
    } finally {
      this.#unlock();
    }
  }

  async #finish({ vbds, retired, sums, ...described }: NextBackup): Promise<void> {
    const { domain, name, history } = this.#list!;
    for (const image of this.#images.values()) await image.finish();
    for (const { from, to } of retired) {
      if (isPresent(this.#pathOf(from))) await rename(this.#pathOf(from), this.#pathOf(to));
      await rm(sumFilesOf(this.#pathOf(from))[0], { force: true });
    }
    const files: Record<string, FileSums> = {};
    for (const [file, { seal, checkFrom, doubted }] of Object.entries(sums?.files ?? {})) {
      const [present, next] = sumFilesOf(this.#pathOf(file));
      if (isPresent(next)) await rename(next, present);
      const fileBytes = this.#images.has(file) ? lstatSync(this.#pathOf(file)).size : undefined;
      files[file] = { seal, checkFrom, fileBytes, doubted };
    }
    await rm(this.#pathOf(BALLAST), { force: true });
    // The new names have to be durable before the list relies on them.
    syncDirectoryOf(this.#pathOf(LIST));
    const images = vbds.map(({ name, file }) => ({ name, file, asWritten: stampOf(this.#pathOf(file)) }));
    await this.#write({
      domain,
      name,
      ...described,
      vbds: images,
      sums: sums && { ...sums, files },
      history,
    });
    await this.#removeTemporary();
    this.#images.clear();
  }

  async #removeTemporary(): Promise<void> {
    for (const image of this.#images.values()) await image.removeTemporary();
    for (const file of Object.keys(this.#sums)) await rm(sumFilesOf(this.#pathOf(file))[1], { force: true });
    await rm(this.#pathOf(BALLAST), { force: true });
  }

  /** Chooses new names for the images of disks that the VM no longer has: each may be the last copy of its disk. */
  #retired(former: BackupList): NextBackup["retired"] {
    const time = timeInName(former);
    return former.vbds
      .filter(({ file }) => !this.#images.has(file) && isPresent(this.#pathOf(file)))
      .map(({ file: from }) => {
        const nameOf = (suffix: string): string =>
          from.replace(/\w+$/, `removed-${time}${suffix}.${formatOf(from)}`);
        let to = nameOf("");
        for (let number = 2; isPresent(this.#pathOf(to)); number++) to = nameOf(`-${number}`);
        return { from, to };
      });
  }

  /** Adds the images to `backup.json`. Throws if the folder is another VM's, or a foreign file has an image's name. */
  async #claim(backup: Backup): Promise<void> {
    const { domain, name } = backup;
    const list = this.#list ?? { domain, name, vbds: [] };
    if (!isSameLineage(list.domain, domain)) {
      const own = join(dirname(this.path), `${name}-${domain.slice(0, 8)}`);
      refuse(
        this.path,
        `the folder has the backup of another VM, ${list.name} (${list.domain})`,
        `each VM needs its own folder, as in ${toType`sojourn backup ${name} --to ${own}`}; nothing was changed`,
      );
    }
    if (list.next !== undefined) {
      await this.#giveUp(list);
      return this.#claim(backup);
    }
    const images = imagesOf(backup);
    const added = images.filter(({ file }) => !list.vbds.some((known) => known.file === file));
    const addedPaths = added.map(({ file }) => this.#pathOf(file));
    for (const path of [...addedPaths, ...addedPaths.flatMap(temporaryFilesOf)])
      if (lstatSync(path, { throwIfNoEntry: false }))
        refuse(this.path, `${path} already exists, and is not a backup`);
    for (const path of images.map(({ file }) => this.#pathOf(file))) {
      const found = lstatSync(path, { throwIfNoEntry: false });
      if (found === undefined || found.isFile()) continue;
      const what = found.isSymbolicLink() ? "a symbolic link" : "not a regular file";
      refuse(this.path, `${path} is ${what}`, "remove it, or name another folder; nothing was changed");
    }
    if (this.#list === undefined || added.length > 0)
      await this.#write({ ...list, vbds: [...list.vbds, ...added.map(({ file }) => ({ file }))] });
  }

  /**
   * Keeps the backup from filling a file system that guests write to, as it would if the backup disk is not mounted.
   */
  #meter({ reserves = [] }: Backup): TakeSpace {
    const { reserveBytes } = spaceAt(this.path, reserves);
    const meter = new SpaceMeter(() => spaceAt(this.path, reserves).spareBytes);
    return (bytes) => {
      if (reserveBytes === 0 || meter.take(bytes)) return;
      throw new FolderFailure(
        `the backup would fill the file system that this host's guests write to, where ${formatSize(reserveBytes)} must stay free`,
        "check that the backup's disk is mounted, or make room",
      );
    };
  }

  async #holdSpace(listBytes: number): Promise<void> {
    const path = this.#pathOf(BALLAST);
    await rm(path, { force: true });
    await writeFile(path, Buffer.alloc(listBytes + BALLAST_EXTRA_BYTES, 1), { flag: "wx", mode: 0o600 });
  }

  /** Returns a text for the user that says which backup the folder has. */
  #contents(): string {
    const { point, takenAt, next } = this.#list ?? {};
    if (next !== undefined)
      return `; the backup of ${next.takenAt} is complete there, but until the next backup has merged it into the images, only \`sojourn restore\` can read it`;
    return point === undefined ? "" : `; the backup of ${takenAt} is still intact there`;
  }

  #isIntact({ file, asWritten }: BackupList["vbds"][number]): boolean {
    return asWritten === stampOf(this.#pathOf(file));
  }

  async #write(list: BackupList): Promise<void> {
    await writeList(this.path, list);
    this.#list = list;
  }

  #pathOf(file: string): string {
    return join(this.path, file);
  }
}

function imagesOf({ vbds }: Backup): (Backup["vbds"][number] & { file: string })[] {
  return vbds.map((vbd) => ({ ...vbd, file: `${vbd.name}.${vbd.format}` }));
}

/** Returns the reason and the remedy for an error of the folder's file system; undefined for other errors. */
function systemErrorOf(error: unknown): readonly [reason: string, remedy: string] | undefined {
  if (error instanceof FolderFailure) return [error.message, error.remedy];
  if (spaceLimitOf(error) === "EFBIG")
    return [
      "its file system does not support a file as large as the image (FAT, for example)",
      "use exFAT, ext4 or XFS",
    ];
  if (isDiskFull(error))
    return [
      "its disk is full",
      "free enough space there: twice the size of the changes, or for a first backup the size of the disks' data; a shorter --keep drops older states first",
    ];
  // Errors of the NBD connection have no such code: the daemon reports why it has ended the backup.
  const known = SYSTEM_ERRORS[errnoOf(error) ?? ""];
  return (
    known ?? (error instanceof Error && error.cause !== undefined ? systemErrorOf(error.cause) : undefined)
  );
}

class FolderFailure extends Error {
  readonly remedy: string;

  constructor(reason: string, remedy: string) {
    super(reason);
    this.remedy = remedy;
  }
}

function refuse(folder: string, reason: string, remedy = OTHER_FOLDER): never {
  throw new NodeError("BACKUP_FOLDER", { folder, reason, remedy });
}
