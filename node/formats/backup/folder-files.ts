/** Says which files make up the backup in a folder, also while it is not merged into the images yet. */

import { lstatSync } from "node:fs";
import { join } from "node:path";
import { layerName, layersOf, type UsedLayer } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import type { SumSeal } from "../../../storage/sums/sum-seal.ts";
import { type BackupList, type NextBackup, stampOf } from "./backup-list.ts";

/** A disk's image, or a layer. */
export type FolderFile = {
  /** The file's name in `backup.json`. */
  file: string;
  /** The file's current path. */
  path: string;
  disk?: string;
  layer?: UsedLayer;
  /** The minimum size. A shorter file is damaged. */
  bytesMin: number;
  /** The disk's size. Set while the backup is not merged yet, because the file's size may differ. */
  sizeBytes?: number;
  /** The file of changes that are not merged into the image yet. Earlier versions store no `sha256`. */
  changes?: { path: string; sha256: string | undefined };
  sums: { path: string; seal: SumSeal } | undefined;
};

export function temporaryFilesOf(image: string): [newFile: string, changesFile: string] {
  return [`${image}.new`, `${image}.changes`];
}

export function sumFilesOf(file: string): [present: string, next: string] {
  return [`${file}.sums`, `${file}.sums.new`];
}

export function imagesIn(folder: string, list: BackupList): (FolderFile & { disk: string })[] {
  const { next } = list;
  if (next === undefined)
    return list.vbds.flatMap(({ name: disk, file, asWritten = "0" }) => {
      if (!disk) return [];
      const writtenBytes = list.sums?.files[file]?.fileBytes ?? (Number.parseInt(asWritten, 10) || 0);
      const bytesMin = Math.max(BLOCK_SIZE_BYTES, writtenBytes);
      return { file, disk, path: join(folder, file), bytesMin, sums: sumsOf(folder, list, file) };
    });
  return next.vbds.map(({ name: disk, file, sizeBytes, how, baseBytes = 0 }) => {
    const [newFile, changesFile] = temporaryFilesOf(join(folder, file));
    const changes = { path: changesFile, sha256: next.sums?.files[file]?.changesSha256 };
    return {
      file,
      disk,
      sizeBytes,
      path: how === "new" && isPresent(newFile) ? newFile : join(folder, file),
      bytesMin: baseBytes,
      sums: sumsOf(folder, list, file),
      ...(how === "changes" && { changes }),
    };
  });
}

/** Lists the backup's layers. Skips absent CDs and kernels that the folder may never have had (a replaced state). */
export function layersIn(folder: string, list: BackupList): (FolderFile & { layer: UsedLayer })[] {
  const { config = "" } = list.next ?? list;
  const layers = new Map(layersOf({ config }).map((layer) => [layerName(layer), layer]));
  return [...layers].flatMap(([file, layer]) => {
    const [path, sums] = [join(folder, file), sumsOf(folder, list, file)];
    const isExpected = "disk" in layer || sums !== undefined || isPresent(path);
    return isExpected ? { file, path, layer, bytesMin: layer.sizeBytes, sums } : [];
  });
}

/** Opens a file's checksums. The caller closes the result. */
export function openSums({ path, seal }: NonNullable<FolderFile["sums"]>): SumFile {
  return SumFile.open(path, seal, { readOnly: true });
}

function sumsOf(folder: string, list: BackupList, file: string): FolderFile["sums"] {
  const seal = (list.next ?? list).sums?.files[file]?.seal;
  const [present, next] = sumFilesOf(join(folder, file));
  return seal && { seal, path: list.next !== undefined && isPresent(next) ? next : present };
}

/** Returns a file that an unfinished backup needs, and that is missing or shorter than it was. */
export function lostFileOf(folder: string, { vbds }: NextBackup): string | undefined {
  for (const { file, how, asWritten, baseBytes = 0 } of vbds) {
    const image = join(folder, file);
    const [newFile, changesFile] = temporaryFilesOf(image);
    if (how === "new" && asWritten !== undefined && asWritten === stampOf(image)) continue;
    if (how === "changes" && !isPresent(changesFile)) return changesFile;
    const base = how === "new" ? newFile : image;
    if ((lstatSync(base, { throwIfNoEntry: false })?.size ?? -1) < baseBytes) return base;
  }
  return undefined;
}
