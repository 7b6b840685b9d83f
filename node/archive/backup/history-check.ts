/** Checks the older states of a backup folder, and finds those that damage in a log or in an image affects. */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import { blocksTouched } from "../../../storage/blocks/block-store.ts";
import type { ReadPace } from "../../../storage/blocks/layer-file.ts";
import { StorageError } from "../../../storage/errors.ts";
import { unionOf } from "../../../storage/logs/point-view.ts";
import type { UndoLog } from "../../../storage/logs/undo-log.ts";
import { SUM_UNKNOWN, sumsOf } from "../../../storage/sums/block-sum.ts";
import type { OlderDisk, OlderState } from "../../formats/backup/backup-list.ts";
import { type FileCheck, type FolderCheck, rangesText } from "../../formats/backup/folder-check.ts";
import { closing } from "../../system/closing.ts";
import { statesText } from "../../system/local-time.ts";
import { isWhole, type NamedState, readLog, undoFileOf } from "./older-states.ts";

export type HistoryCheck = { damage: string[]; readBytes: number };

/** The blocks of a disk that one cause has damaged, and the states that have them. */
type Damage = { what: string; file: string; blocks: BlockBitmap; states: NamedState[] };

const PIECE_BLOCKS = 256;

/** `share`: how much of the logs' data is read, up to 1. */
export async function checkHistory(
  folder: string,
  { list, files }: FolderCheck,
  options: ReadPace & { share?: number },
): Promise<HistoryCheck> {
  const check: HistoryCheck = { damage: [], readBytes: 0 };
  const found = files.filter(({ disk }) => disk !== undefined).flatMap((file) => damageOfImage(file, list));
  for (const state of list?.history?.states.toReversed() ?? [])
    for (const disk of state.vbds) {
      const { saved, damaged, what, readBytes } = await checkLog(folder, { state, disk }, options);
      check.readBytes += readBytes;
      for (const damage of found.filter(({ file }) => file === disk.file)) {
        damage.blocks = unionOf([damage.blocks], disk.sizeBytes);
        damage.blocks.subtract(saved);
      }
      if (damaged.population > 0) found.push({ what, file: disk.file, blocks: damaged, states: [] });
      for (const { file, blocks, states } of found)
        if (file === disk.file && blocks.population > 0) states.unshift(state);
    }
  for (const { what, states } of found)
    if (states.length > 0)
      check.damage.push(`${what}, which affects the older states of ${statesText(states)}`);
  return check;
}

function damageOfImage(
  { file, damaged, problems, readBytes }: FileCheck,
  list: FolderCheck["list"],
): Damage[] {
  const sizeBytes = list?.history?.states.at(-1)?.vbds.find((disk) => disk.file === file)?.sizeBytes ?? 0;
  const isUnread = problems.length > 0 && readBytes === 0;
  const blocks = new BlockBitmap(blockCountOf(sizeBytes));
  for (const { offset, length } of isUnread ? [{ offset: 0, length: sizeBytes }] : damaged) {
    const { start, count } = blocksTouched(offset, length);
    if (start < blocks.blockCount) blocks.addRange(start, Math.min(count, blocks.blockCount - start));
  }
  return blocks.population === 0 ? [] : [{ what: `${file} is damaged`, file, blocks, states: [] }];
}

/** If a log cannot be opened, it is not known which blocks it had, so all count as damaged. */
function checkLog(
  folder: string,
  { state, disk }: { state: OlderState; disk: OlderDisk },
  options: ReadPace & { share?: number },
): Promise<{ saved: BlockBitmap; damaged: BlockBitmap; what: string; readBytes: number }> {
  const [name, all] = [undoFileOf(state, disk), BlockBitmap.full(blockCountOf(disk.sizeBytes))];
  return closing(async (later) => {
    const log = await readLog(folder, { state, disk }, later);
    const saved = unionOf(log === undefined ? [] : [log.blocks], disk.sizeBytes);
    const damaged = new BlockBitmap(saved.blockCount);
    let readBytes = 0;
    for (const run of piecesOf(saved)) {
      if (Math.random() >= (options.share ?? 1)) continue;
      for (const block of mismatchesOf(log!, run)) damaged.add(block);
      readBytes += run.count * BLOCK_SIZE_BYTES;
      options.signal?.throwIfAborted();
      await options.onRead?.(run.count * BLOCK_SIZE_BYTES);
    }
    const ranges = [...damaged.runs()].map((run) => byteRangeOf(run, disk.sizeBytes));
    const what = `${name} is damaged in its blocks for ${rangesText(disk.file, ranges)}`;
    return { saved: isWhole(disk) ? all : saved, damaged, what, readBytes };
  }).catch((error: unknown) => {
    if (!(error instanceof StorageError)) throw error;
    const what = `${name} is ${error.code === "STORAGE_NOT_FOUND" ? "missing" : "damaged"}`;
    return { saved: all.clone(), damaged: all, what, readBytes: 0 };
  });
}

function* piecesOf(blocks: BlockBitmap): Generator<BlockRun> {
  for (
    let run = blocks.nextRun(0, PIECE_BLOCKS);
    run;
    run = blocks.nextRun(run.start + run.count, PIECE_BLOCKS)
  )
    yield run;
}

function mismatchesOf(log: UndoLog, run: BlockRun): number[] {
  const contents = Buffer.allocUnsafe(run.count * BLOCK_SIZE_BYTES);
  log.read(run, contents);
  const found = sumsOf(contents);
  return [...log.sums(run)].flatMap((sum, index) =>
    sum === SUM_UNKNOWN || sum === found[index] ? [] : [run.start + index],
  );
}
