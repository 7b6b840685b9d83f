/** Reads one disk of a backup folder's older state. */

import { StorageError } from "../../../storage/errors.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { PointView } from "../../../storage/logs/point-view.ts";
import type { UndoLog } from "../../../storage/logs/undo-log.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { damageError } from "../../../storage/sums/summed-store.ts";
import type { BackupList, OlderDisk, OlderState } from "../../formats/backup/backup-list.ts";
import { imagesIn, openSums } from "../../formats/backup/folder-files.ts";
import type { CloseLater } from "../../system/closing.ts";
import { isWhole, readLog, wayTo } from "./older-states.ts";
import { mergedImage, RestoredImage, Zeroes } from "./restored-image.ts";

/** `states`: the wanted one, and all later ones. `isSalvage`: take damaged blocks as they are, and go on without lost logs. */
export type OlderWish = {
  list: BackupList;
  states: readonly OlderState[];
  disk: OlderDisk;
  isSalvage: boolean;
};

/** Throws a `StorageError` if a file that the disk needs is missing or incomplete. */
export async function olderImage(
  folder: string,
  { list, states, disk: { file, sizeBytes }, isSalvage }: OlderWish,
  later: CloseLater,
): Promise<RestoredImage> {
  const way = wayTo(states, file);
  const logs: UndoLog[] = [];
  for (const step of way) {
    const log = await readLog(folder, step, later).catch((error: unknown) => {
      if (!isSalvage) throw error;
    });
    if (log) logs.push(log);
  }
  const image = isWhole(way.at(-1)!.disk)
    ? undefined
    : imagesIn(folder, list).find((each) => each.file === file);
  const hasImage = image !== undefined && isPresent(image.path);
  if (!hasImage && !isWhole(way.at(-1)!.disk) && !isSalvage)
    throw new StorageError({ code: "STORAGE_NOT_FOUND", path: file });
  const sums = later(
    image?.sums ? openSums(image.sums) : SumFile.create(file, { sizeBytes, readOnly: true }),
  );
  sums.grow(sizeBytes, { isZero: false });
  const view = new PointView(
    hasImage ? mergedImage(image, sizeBytes, later) : new Zeroes(sizeBytes),
    { segments: () => logs, rollBacks: () => 0 },
    isSalvage ? undefined : { sums, errorFor: (block) => damageError(file, [block]) },
  );
  return new RestoredImage(view, {
    sizeBytes,
    salvaged: isSalvage ? [{ offset: 0, length: sizeBytes }] : [],
  });
}
