/** Reads a backup folder against its checksums, completely or in part. Changes nothing, and needs no daemon. */

import { existsSync, statSync } from "node:fs";
import { basename } from "node:path";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { useOf } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import { blocksTouched } from "../../../storage/blocks/block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { type ReadPace, storedSha256 } from "../../../storage/blocks/layer-file.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { sumsOf } from "../../../storage/sums/block-sum.ts";
import { scan } from "../../../storage/sums/scan.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import { formatSize } from "../../system/sizes.ts";
import { type BackupList, examineList, LIST, listProblemOf } from "./backup-list.ts";
import { areChangesSound, ChangedImage, Changes } from "./changes-file.ts";
import { type FolderFile, imagesIn, layersIn, lostFileOf, openSums } from "./folder-files.ts";
import { contentsOf, readImage } from "./image-blocks.ts";

export type FileCheck = {
  file: string;
  disk?: string;
  /** For a layer: what the VM uses it for. */
  use?: string;
  /** The bytes of the file that differ from their checksums, or cannot be read. */
  damaged: ByteRange[];
  /** Damage without a range, such as a missing file. */
  problems: string[];
  readBytes: number;
  /** How much of the file has no checksums. */
  unknownBytes: number;
};

/** `problems`: all damage without a range, also that of `files`. `list` is undefined if it cannot be read. */
export type FolderCheck = { list: BackupList | undefined; files: FileCheck[]; problems: string[] };

/** `choose` returns the blocks to read. By default, all are read. */
export type CheckOptions = ReadPace & { choose?(sums: SumFile): readonly BlockRun[] };

const RANGES_TOLD = 8;

/** Checks the folder's list and files against their checksums. File system errors are thrown unchanged. */
export async function checkFolder(folder: string, options: CheckOptions = {}): Promise<FolderCheck> {
  const examined = await examineList(folder);
  const { list } = examined;
  const problems = [listProblemOf(examined) ?? []].flat();
  if (list === undefined) return { list, files: [], problems };
  if ((list.next ?? list).point === undefined)
    problems.push(`${LIST} names no recovery point: its backup was interrupted`);
  const lost = list.next && lostFileOf(folder, list.next);
  if (lost !== undefined) problems.push(`${basename(lost)} is missing or incomplete`);
  const files: FileCheck[] = [];
  for (const file of [...imagesIn(folder, list), ...layersIn(folder, list)])
    files.push(await checkFile(file, options));
  return { list, files, problems: [...problems, ...files.flatMap((file) => file.problems)] };
}

export async function checkFile(given: FolderFile, options: CheckOptions = {}): Promise<FileCheck> {
  const { file, path, disk, layer, bytesMin, changes } = given;
  const names = { file, ...(disk !== undefined && { disk }), ...(layer && { use: useOf(layer) }) };
  const check: FileCheck = { ...names, damaged: [], problems: [], readBytes: 0, unknownBytes: 0 };
  const found = statSync(path, { throwIfNoEntry: false });
  if (found === undefined) return { ...check, problems: [`${file} is missing`] };
  if (!found.isFile() && !found.isBlockDevice())
    return { ...check, problems: [`${file} is not a regular file`] };
  const fileBytes = sizeOfPath(path);
  if (fileBytes < bytesMin) check.problems.push(`${file} has only ${fileBytes} of ${bytesMin} bytes`);
  if (changes !== undefined && !(await areChangesSound(changes)))
    check.problems.push(`${basename(changes.path)} is damaged`);
  check.unknownBytes = Math.max(0, fileBytes - (given.sums?.seal.sizeBytes ?? 0));
  if (given.sums !== undefined) await closing((later) => compareSums(given, check, options, later));
  if (layer !== undefined && check.unknownBytes > 0) {
    if ((await storedSha256(path, options)) !== layer.sha256)
      check.problems.push(`${file}, ${useOf(layer)}, is damaged`);
    return { ...check, readBytes: fileBytes, unknownBytes: 0 };
  }
  return check;
}

async function compareSums(
  file: FolderFile,
  check: FileCheck,
  { choose, signal, onRead }: CheckOptions,
  later: CloseLater,
): Promise<void> {
  const sums = later(openSums(file.sums!));
  const whole = { start: 0, count: sums.blockCount };
  const damaged = new BlockBitmap(sums.blockCount);
  for (const run of choose?.(sums) ?? [whole]) {
    const scanned = await scan(file.path, sums, {
      run,
      onPiece: async (piece) => {
        signal?.throwIfAborted();
        if (piece.sums !== undefined) await onRead?.(piece.count * BLOCK_SIZE_BYTES);
      },
    });
    damaged.union(scanned.damaged);
    check.readBytes += scanned.readBytes;
  }
  if (file.changes !== undefined && statSync(file.changes.path, { throwIfNoEntry: false })?.isFile()) {
    // The checksums describe the merged image, so take changed blocks from the changes file.
    const changes = later(new Changes(file.changes.path, { isSalvage: true }));
    const merged = new ChangedImage(later(readImage(file.path, sums.sizeBytes)), changes);
    for (const { offset, length } of changes.ranges) {
      if (offset + length > sums.sizeBytes) break;
      const run = blocksTouched(offset, length);
      const contents = await contentsOf(merged, byteRangeOf(run, sums.sizeBytes));
      damaged.deleteRange(run.start, run.count);
      for (const block of sums.mismatches(run.start, sumsOf(contents))) damaged.add(block);
    }
  }
  // Even a partial check reads all sums: they are a thousandth of the data.
  if (choose !== undefined) for (const { start } of sums.storedIn(whole)) sums.get({ start, count: 1 });
  if (sums.badSectors > 0)
    check.problems.push(
      `${basename(sums.path)}, which has only checksums, is ${existsSync(sums.path) ? "damaged" : "missing"}`,
    );
  check.damaged = [...damaged.runs()].map((run) => byteRangeOf(run, sums.sizeBytes));
  check.unknownBytes += Math.min(sums.sizeBytes, sums.unknown.population * BLOCK_SIZE_BYTES);
}

export function isSound({ damaged, problems }: FileCheck): boolean {
  return damaged.length === 0 && problems.length === 0;
}

/** Returns a sentence for each damage. */
export function damageTexts({ files, problems }: Pick<FolderCheck, "files" | "problems">): string[] {
  const ranged = files
    .filter(({ damaged }) => damaged.length > 0)
    .map(
      ({ file, disk, use, damaged }) =>
        `${use ?? `the disk ${disk}`} is damaged in ${rangesText(file, damaged)}`,
    );
  return [...ranged, ...problems];
}

/** Returns a text such as "8KiB of root.raw (bytes 0-4095, 8192-12287)". */
export function rangesText(file: string, ranges: readonly ByteRange[]): string {
  const bytes = ranges.reduce((sum, { length }) => sum + length, 0);
  const told = ranges.slice(0, RANGES_TOLD).map(({ offset, length }) => `${offset}-${offset + length - 1}`);
  const more = ranges.length > RANGES_TOLD ? `, and ${ranges.length - RANGES_TOLD} more` : "";
  return `${formatSize(bytes)} of ${file} (bytes ${told.join(", ")}${more})`;
}
