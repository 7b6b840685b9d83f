/** Verifies a part of the folder before each backup. The parts are sized to cover the whole folder in 30 days. */

import type { BlockIndex, BlockRun } from "../../../protocol/units.ts";
import type { ReadPace } from "../../../storage/blocks/layer-file.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { BackupList } from "../../formats/backup/backup-list.ts";
import { checkFile, type FileCheck, isSound } from "../../formats/backup/folder-check.ts";
import { type FolderFile, imagesIn, layersIn } from "../../formats/backup/folder-files.ts";
import { sliceOf } from "./slices.ts";

const ROUND_MS = 30 * 24 * 3_600_000;

/** `isWhole`: reads the whole folder. */
export type ScrubOptions = ReadPace & { isWhole?: boolean; nowMs: number };

/** The check result for one file of the previous backup. The next check continues at block `checkFrom`. */
export type Scrubbed = FileCheck & { sums: NonNullable<FolderFile["sums"]>; checkFrom: BlockIndex };

/** Returns the files that have checksums, by their names. */
export async function scrubFolder(
  folder: string,
  list: BackupList,
  options: ScrubOptions,
): Promise<Map<string, Scrubbed>> {
  const scrubbed = new Map<string, Scrubbed>();
  if (list.sums === undefined) return scrubbed;
  const share = options.isWhole ? 1 : (options.nowMs - Date.parse(list.sums.checkedAt)) / ROUND_MS;
  for (const file of [...imagesIn(folder, list), ...layersIn(folder, list)]) {
    if (file.sums === undefined) continue;
    let { checkFrom = 0 } = list.sums.files[file.file]!;
    const choose = (sums: SumFile): BlockRun[] => {
      const { runs, next } = sliceOf(sums, { from: checkFrom, share });
      checkFrom = next;
      return runs;
    };
    const check = await checkFile(file, { ...options, choose });
    // After any damage, check the whole folder: more damage is likely, and the user expects a full repair.
    if (!isSound(check) && share < 1) return scrubFolder(folder, list, { ...options, isWhole: true });
    scrubbed.set(file.file, { ...check, sums: file.sums, checkFrom });
  }
  return scrubbed;
}
