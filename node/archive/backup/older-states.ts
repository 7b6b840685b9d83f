/**
 * Reads the older states of a backup folder. Each has an undo log for each disk, as a replica's older point has:
 *
 *    oldest state ◀─ its log ─ … ◀─ its log ─ the last older state ◀─ its log ─ the images
 *
 * A log that has all blocks of its disk needs nothing after it. That is so before a disk was removed, or got smaller.
 */

import { constants, lstatSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { StorageError } from "../../../storage/errors.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import type { BackupList, OlderDisk, OlderState } from "../../formats/backup/backup-list.ts";
import type { CloseLater } from "../../system/closing.ts";
import { localText, statesText } from "../../system/local-time.ts";

export type NamedState = Pick<OlderState, "point" | "takenAt">;

/** A link must not lead to a file outside the folder, and a pipe must not block. */
export const PLAIN_FILE: number = constants.O_NOFOLLOW | constants.O_NONBLOCK;
export const UNDO_FILE: RegExp = /^[\w.-]+\.(?:raw|qcow2)\.undo-\d{8}T\d{6}-[0-9a-f]{8}$/;

export function undoFileOf({ id }: OlderState, { file }: OlderDisk): string {
  return `${file}.undo-${id}`;
}

export function isWhole({ savedBlocks, sizeBytes }: OlderDisk): boolean {
  return savedBlocks >= blockCountOf(sizeBytes);
}

/** Opens a log for reading; undefined if the disk has none. Throws if it is missing, or has lost its end. */
export async function readLog(
  folder: string,
  { state, disk }: { state: OlderState; disk: OlderDisk },
  later: CloseLater,
): Promise<UndoLog | undefined> {
  if (disk.savedBlocks === 0) return undefined;
  const path = join(folder, undoFileOf(state, disk));
  if (lstatSync(path, { throwIfNoEntry: false })?.isFile() === false)
    throw new StorageError({ code: "STORAGE_CORRUPT", what: path, reason: "it is not a regular file" });
  const file = later(FdByteFile.open(path, constants.O_RDONLY | PLAIN_FILE));
  const log = await UndoLog.inspect(file, disk);
  log.refuseFewer(disk.savedBlocks);
  return log;
}

/** Returns the states whose logs lead to the disk of `states[0]`, oldest first, each with that disk. */
export function wayTo(states: readonly OlderState[], file: string): { state: OlderState; disk: OlderDisk }[] {
  const way: { state: OlderState; disk: OlderDisk }[] = [];
  for (const state of states) {
    const disk = state.vbds.find((each) => each.file === file);
    if (disk === undefined) break;
    way.push({ state, disk });
    if (isWhole(disk)) break;
  }
  return way;
}

/** Returns all states of the folder, oldest first. */
export function statesOf(list: BackupList): NamedState[] {
  const { point, takenAt } = list.next ?? list;
  const older = (list.history?.states ?? []).map(({ point, takenAt }) => ({ point, takenAt }));
  return point === undefined || takenAt === undefined ? older : [...older, { point, takenAt }];
}

/**
 * Returns the number of the state that a user means: by its point, or by the beginning of its local time. A day means
 * its last state. Calls `refuse` if there is none.
 */
export function stateCalled(
  wanted: string,
  list: BackupList,
  refuse: (reason: string, remedy: string) => never,
): number {
  const states = statesOf(list);
  const time = /^\d{4}-\d\d-\d\d(?:[T ]\d\d(?::\d\d){0,2})?$/i.test(wanted) && wanted.replace(/T/i, " ");
  const isMeant = ({ point, takenAt }: NamedState): boolean =>
    time ? localText(takenAt).startsWith(time) : [point, takenAt, `${point}@${takenAt}`].includes(wanted);
  const meant = states.filter(isMeant).toSorted((a, b) => Date.parse(a.takenAt) - Date.parse(b.takenAt));
  if (meant.length === 0) refuse(`it has no state ${wanted}`, `name one of these: ${statesText(states)}`);
  if (!time && meant.length > 1)
    refuse(
      `several of its states are called ${wanted}: ${statesText(meant)}`,
      `name the time, as in ${toType`--point ${localText(meant[0]!.takenAt)}`}`,
    );
  return states.indexOf(meant.at(-1)!);
}
