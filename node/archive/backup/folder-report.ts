/** Checks a backup folder for `sojourn check --from`. Takes no lock, so that a long check does not block backups. */

import { readdirSync, statSync } from "node:fs";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { ReadPace } from "../../../storage/blocks/layer-file.ts";
import { NodeError } from "../../errors/errors.ts";
import { doubtedTexts, examineList, LIST } from "../../formats/backup/backup-list.ts";
import { checkFolder, damageTexts, type FileCheck } from "../../formats/backup/folder-check.ts";
import { isFolderLocked } from "./folder-lock.ts";
import { checkHistory } from "./history-check.ts";
import type { NamedState } from "./older-states.ts";
import { sampleOf } from "./slices.ts";

/** `ok`: all data has checksums, and nothing that was read is damaged. `isComplete`: all data was checked. */
export type FolderReport = {
  folder: string;
  domain: string | undefined;
  name: string | undefined;
  point: string | undefined;
  takenAt: string | undefined;
  ok: boolean;
  isComplete: boolean;
  /** False if the folder has no valid `backup.json`. Backups refuse such a folder. */
  takesBackups: boolean;
  files: FileCheck[];
  damage: string[];
  /** The files with blocks that a backup has kept aside, because they differed from the VM. */
  differed: string[];
  /** Warnings about blocks that were in doubt when the backup copied them. Absent if there are none. */
  doubted?: string[];
  /** Absent if the folder keeps no older states. `isImageSound`: all damage is in those, where no backup can mend it. */
  history?: { keep: string; states: NamedState[]; readBytes: number; isImageSound: boolean };
};

/** `share`: how much of the data is read, up to 1. Throws FOLDER_NOT_CHECKED. */
export async function reportOn(
  folder: string,
  { share = 1, ...pace }: ReadPace & { share?: number | undefined } = {},
): Promise<FolderReport> {
  const refuse = (reason: string, remedy: string): never => {
    throw new NodeError("FOLDER_NOT_CHECKED", { folder, reason, remedy });
  };
  try {
    const isFolder = statSync(folder, { throwIfNoEntry: false })?.isDirectory();
    const state = isFolder ? (await examineList(folder)).state : "missing";
    if (state === "missing")
      refuse(
        isFolder ? `it has no ${LIST}` : "there is no such folder",
        "name a folder that `sojourn backup --to` wrote, and check that its disk is mounted",
      );
    const check = await checkFolder(
      folder,
      share < 1 ? { ...pace, choose: (sums) => sampleOf(sums, share) } : pace,
    );
    const { list, files } = check;
    const history = await checkHistory(folder, check, { ...pace, share });
    const damage = [...damageTexts(check), ...history.damage];
    if (damage.length > 0 && (await mayHaveChanged(folder, list)))
      refuse(
        "a backup or a restore has used the folder meanwhile",
        `when that is over, ${toType`sojourn check --from ${folder}`}`,
      );
    const { point, takenAt } = list?.next ?? list ?? {};
    const hasSums = list !== undefined && files.every(({ unknownBytes }) => unknownBytes === 0);
    const isComplete = hasSums && share === 1;
    const doubted = list === undefined ? [] : doubtedTexts(list);
    const ok = hasSums && damage.length === 0;
    return {
      folder,
      domain: list?.domain,
      name: list?.name,
      point,
      takenAt,
      ok,
      isComplete,
      takesBackups: state !== "damaged",
      files,
      damage,
      differed: readdirSync(folder).filter((file) => /\.differed-[\dT]+$/.test(file)),
      ...(doubted.length > 0 && { doubted }),
      ...(list?.history && {
        history: {
          keep: list.history.keep,
          states: list.history.states.map(({ point, takenAt }) => ({ point, takenAt })),
          readBytes: history.readBytes,
          isImageSound: damage.length === history.damage.length,
        },
      }),
    };
  } catch (error) {
    if (error instanceof NodeError) throw error;
    return refuse(messageOf(error), "check the folder's disk and permissions");
  }
}

/** A backup may have ended since, so also compare the list. */
async function mayHaveChanged(folder: string, list: unknown): Promise<boolean> {
  return (
    (await isFolderLocked(folder)) ||
    JSON.stringify((await examineList(folder)).list) !== JSON.stringify(list)
  );
}
