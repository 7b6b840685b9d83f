/**
 * Keeps a backup of a domain in a folder: one image for each vbd, and `backup.json`, which names their point. This runs in
 * the command's process, which reads the disks as any NBD client does.
 *
 * New data is first written to temporary files beside the images. So the last backup stays whole if the domain's host is
 * lost during the next one. Only then are the images replaced or changed; `backup.json` names no point meanwhile.
 */

import { once } from "node:events";
import { existsSync, lstatSync, statSync } from "node:fs";
import { mkdir, readFile, rename, rm, truncate } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { shorten } from "../../../storage/blocks/qcow2-layout.ts";
import { zeroParts } from "../../../storage/blocks/zero-parts.ts";
import { isDiskFull } from "../../../storage/errors.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { NBD_STATE_ZERO } from "../../../storage/nbd/constants.ts";
import { BASE_ALLOCATION, CHANGED_CONTEXT } from "../../../storage/nbd/metadata-contexts.ts";
import type { Backup } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { replaceFile } from "../../system/replace-file.ts";

const LIST = "backup.json";
const PIECE_BYTES = 4 << 20;
/** NBD asks for the status of less than 4 GiB at a time. */
const WINDOW_BYTES = 1 << 30;

/** `asWritten`: the image's size and modification time after the backup. If they differ now, another program changed it. */
const List = z.looseObject({
  domain: z.string(),
  name: z.string(),
  point: z.string().optional(),
  vbds: z.array(
    z.looseObject({ file: z.string().regex(/^[\w.-]+\.(?:raw|qcow2)$/), asWritten: z.string().optional() }),
  ),
});
type List = z.infer<typeof List>;

type Range = { offset: number; length: number };

export class BackupFolder {
  readonly path: string;
  #list: List | undefined;
  /** By image file name: the changed ranges that its temporary file holds, or "whole" for a complete image. */
  readonly #read = new Map<string, readonly Range[] | "whole">();

  private constructor(path: string, list: List | undefined) {
    this.path = path;
    this.#list = list;
  }

  /** Creates the folder if it is missing. No other backup can use it until this process ends. Throws BACKUP_FOLDER. */
  static async open(path: string): Promise<BackupFolder> {
    await mkdir(path, { recursive: true, mode: 0o700 }).catch((error: unknown) =>
      refuse(path, `it cannot be created (${messageOf(error)})`),
    );
    // A socket without a file is a lock that the kernel releases when this process ends, however it ends.
    const { dev, ino } = statSync(path);
    await once(createServer().listen(`\0sojourn-backup-${dev}-${ino}`).unref(), "listening").catch(() =>
      refuse(path, "another backup writes there now", "wait for it"),
    );
    if (!existsSync(join(path, LIST))) return new BackupFolder(path, undefined);
    try {
      return new BackupFolder(path, List.parse(JSON.parse(await readFile(join(path, LIST), "utf8"))));
    } catch {
      return refuse(path, `its ${LIST} is not Sojourn's, or is damaged`);
    }
  }

  /** The point that the images hold; undefined if there are no images, or another program has changed them. */
  get point(): string | undefined {
    const isIntact = this.#list?.vbds.every(
      ({ file, asWritten }) => asWritten === stampOf(this.#image(file)),
    );
    return isIntact ? this.#list?.point : undefined;
  }

  /** Reads the disks, or only their changes, into temporary files. Returns the number of bytes read. */
  async read(backup: Backup): Promise<number> {
    await this.#claim(backup);
    let bytes = 0;
    for (const { name: exportName, file: name, sizeBytes } of imagesOf(backup)) {
      const image = statSync(this.#image(name), { throwIfNoEntry: false });
      const isWhole = backup.since === undefined || image === undefined || image.size > sizeBytes;
      const path = this.#newFile(name);
      await rm(path, { force: true });
      this.#read.set(name, "whole");
      const file = FileBlockStore.create(path, { sizeBytes });
      const contexts = [BASE_ALLOCATION, CHANGED_CONTEXT];
      const disk = await NbdClient.connect({ unixPath: backup.socketPath }, { exportName, contexts });
      try {
        const ranges = isWhole
          ? [{ offset: 0, length: sizeBytes }]
          : await flagged(disk, CHANGED_CONTEXT, { offset: 0, length: sizeBytes }, (flags) => flags !== 0);
        for (const range of ranges) bytes += await copyData(disk, file, range);
        await file.flush();
        if (!isWhole) this.#read.set(name, ranges);
      } finally {
        disk.destroy();
        await file.close();
      }
    }
    return bytes;
  }

  /** Updates the images from the temporary files. Call this when the daemon has confirmed that the data read is valid. */
  async commit(backup: Backup): Promise<void> {
    const { domain, name, point, takenAt, settings } = backup;
    const vbds = imagesOf(backup);
    const former = this.#list!.vbds;
    await this.#write({ domain, name, vbds: former.map(({ file }) => ({ file })) });
    for (const { file: vbd, format, sizeBytes } of vbds) {
      const ranges = this.#read.get(vbd)!;
      if (ranges === "whole") await rename(this.#newFile(vbd), this.#image(vbd));
      else await applyChanges(this.#newFile(vbd), { image: this.#image(vbd), sizeBytes, ranges });
      if (format === "qcow2") shorten(this.#image(vbd), sizeBytes);
    }
    for (const vbd of former) if (!this.#read.has(vbd.file)) await rm(this.#image(vbd.file), { force: true });
    const images = vbds.map((vbd) => ({
      name: vbd.name,
      file: vbd.file,
      asWritten: stampOf(this.#image(vbd.file)),
    }));
    await this.#write({ domain, name, point, takenAt, ...settings, vbds: images });
  }

  /** Turns a full-disk error of `read` or `commit` into a message for the user. Returns other errors unchanged. */
  explained(error: unknown): unknown {
    if (!isDiskFull(error)) return error;
    const remedy = "make room there for what has changed, or the first time for the disks' data";
    return new NodeError("BACKUP_FOLDER", { folder: this.path, reason: "its disk is full", remedy });
  }

  /** Deletes the files that `read` has created and `commit` has not used up. */
  async tidy(): Promise<void> {
    for (const name of this.#read.keys()) await rm(this.#newFile(name), { force: true });
  }

  /** Adds the images to `backup.json`. Throws if the folder is another domain's, or a foreign file has an image's name. */
  async #claim(backup: Backup): Promise<void> {
    const { domain, name } = backup;
    const list = this.#list ?? { domain, name, vbds: [] };
    if (list.domain !== domain)
      refuse(this.path, `it has the backup of another domain, ${list.name} (${list.domain})`);
    const added = imagesOf(backup).filter(({ file }) => !list.vbds.some((known) => known.file === file));
    for (const path of added.flatMap((vbd) => [this.#image(vbd.file), this.#newFile(vbd.file)]))
      if (lstatSync(path, { throwIfNoEntry: false }))
        refuse(this.path, `${path} is there already, and is no backup`);
    if (this.#list === undefined || added.length > 0)
      await this.#write({ ...list, vbds: [...list.vbds, ...added.map(({ file }) => ({ file }))] });
  }

  async #write(list: List): Promise<void> {
    await replaceFile(join(this.path, LIST), `${JSON.stringify(list, null, 2)}\n`);
    this.#list = list;
  }

  #image(file: string): string {
    return join(this.path, file);
  }

  #newFile(file: string): string {
    return join(this.path, `${file}.new`);
  }
}

function imagesOf({ vbds }: Backup): (Backup["vbds"][number] & { file: string })[] {
  return vbds.map((vbd) => ({ ...vbd, file: `${vbd.name}.${vbd.format}` }));
}

function refuse(
  folder: string,
  reason: string,
  remedy = "name another folder, one for each domain; nothing was changed",
): never {
  throw new NodeError("BACKUP_FOLDER", { folder, reason, remedy });
}

function stampOf(path: string): string | undefined {
  const found = statSync(path, { bigint: true, throwIfNoEntry: false });
  return found && `${found.size} ${found.mtimeNs}`;
}

/** Returns the parts of the range whose flags in this NBD context satisfy `fits`. */
async function flagged(
  disk: NbdClient,
  context: string,
  { offset, length }: Range,
  fits: (flags: number) => boolean,
): Promise<Range[]> {
  const ranges: Range[] = [];
  for (let at = offset, end = offset + length; at < end; ) {
    for (const extent of (await disk.blockStatus(at, Math.min(WINDOW_BYTES, end - at))).get(context)!) {
      if (fits(extent.flags)) ranges.push({ offset: at, length: extent.length });
      at += extent.length;
    }
  }
  return ranges;
}

/** Copies a range into a new file, where zeroes stay holes. Returns how many bytes it has read. */
async function copyData(disk: NbdClient, file: FileBlockStore, range: Range): Promise<number> {
  const isData = (flags: number): boolean => (flags & NBD_STATE_ZERO) === 0;
  let bytes = 0;
  for (const data of range.length > PIECE_BYTES
    ? await flagged(disk, BASE_ALLOCATION, range, isData)
    : [range]) {
    for (const { offset, length } of piecesOf(data)) {
      const contents = await disk.read(offset, length);
      for (const { from, to, isZero } of zeroParts(contents))
        if (!isZero) await file.write(offset + from, contents.subarray(from, to));
      bytes += length;
    }
  }
  return bytes;
}

async function applyChanges(
  path: string,
  { image, sizeBytes, ranges }: { image: string; sizeBytes: number; ranges: readonly Range[] },
): Promise<void> {
  await truncate(image, sizeBytes);
  const [changes, target] = [FileBlockStore.open(path, { readOnly: true }), FileBlockStore.open(image)];
  try {
    for (const { offset, length } of ranges.flatMap((range) => [...piecesOf(range)])) {
      const contents = Buffer.allocUnsafe(length);
      await changes.read(offset, contents);
      for (const { from, to, isZero } of zeroParts(contents)) {
        if (isZero) await target.writeZeroes(offset + from, to - from, { mayUnmap: true });
        else await target.write(offset + from, contents.subarray(from, to));
      }
    }
    await target.flush();
  } finally {
    await Promise.all([changes.close(), target.close()]);
  }
}

function* piecesOf({ offset, length }: Range): Generator<Range> {
  for (let at = 0; at < length; at += PIECE_BYTES)
    yield { offset: offset + at, length: Math.min(PIECE_BYTES, length - at) };
}
