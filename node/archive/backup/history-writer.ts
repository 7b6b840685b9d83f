/**
 * Writes the older states of a backup folder (older-states.ts), and thins them out. A log is durable before
 * `backup.json` names it, and is deleted after that has dropped it. A listed log only ever gains blocks that it lacks,
 * with the contents that they have in its state. So a power cut at any write leaves each listed state whole.
 */

import { randomBytes } from "node:crypto";
import { constants, lstatSync, readdirSync } from "node:fs";
import { rename, rm } from "node:fs/promises";
import { join } from "node:path";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import { blocksTouched } from "../../../storage/blocks/block-store.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import { readAround } from "../../../storage/blocks/unreadable.ts";
import { isDiskFull, StorageError } from "../../../storage/errors.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { unionOf } from "../../../storage/logs/point-view.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import { SUM_UNKNOWN, sumOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import { SummedStore } from "../../../storage/sums/summed-store.ts";
import { copyToFile } from "../../data/attachment/copy-file.ts";
import {
  type BackupList,
  type History,
  type NextBackup,
  type OlderDisk,
  type OlderState,
  timeInName,
} from "../../formats/backup/backup-list.ts";
import { Changes } from "../../formats/backup/changes-file.ts";
import { imagesIn, openSums, sumFilesOf, temporaryFilesOf } from "../../formats/backup/folder-files.ts";
import { readImage, type TakeSpace } from "../../formats/backup/image-blocks.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import { localMsOf, localText } from "../../system/local-time.ts";
import { keptBy, parseKeep } from "../../system/retention.ts";
import { isWhole, PLAIN_FILE, readLog, UNDO_FILE, undoFileOf } from "./older-states.ts";

/** A backup that is read, and has not touched the images yet. `patched`: the images that have a changes file. */
export type Merge = { former: BackupList; next: NextBackup; patched: ReadonlySet<string> };

type Dated = Pick<OlderState, "takenAt">;

export class HistoryWriter {
  readonly #folder: string;
  readonly #take: TakeSpace;
  readonly notes: string[] = [];

  constructor(folder: string, take: TakeSpace) {
    this.#folder = folder;
    this.#take = take;
  }

  /** Saves what the merge will overwrite. Returns the history that the folder has with the next backup. */
  async beforeMerge(merge: Merge, keep: string): Promise<History> {
    const { former, next } = merge;
    const older = former.history?.states ?? [];
    const isRepeated = former.point === next.point && former.takenAt === next.takenAt;
    const present = isRepeated ? undefined : this.#stateOf(former);
    const states = present === undefined ? older : [...older, present];
    // If the images are no state of their own, the last older state builds on them, and its logs go on.
    const last = states.at(-1);
    if (last === undefined || keptOf(keep, states, next).length === 0) return { keep, states: [] };
    const vbds: OlderDisk[] = [];
    for (const disk of last.vbds) {
      const savedBlocks = await this.#unlessDamaged(last, () =>
        closing((later) => this.#save({ state: last, disk }, merge, later)),
      );
      // A log that is said to be whole, and is not, shows that its state is lost.
      vbds.push({ ...disk, savedBlocks: savedBlocks ?? blockCountOf(disk.sizeBytes) });
    }
    return { keep, states: states.with(-1, { ...last, vbds }) };
  }

  /** Returns the history without the states that its rule does not keep. Their logs are unused once that is stored. */
  async thinned({ keep, states }: History, newest: Dated): Promise<History> {
    const wanted = keptOf(keep, states, newest);
    const kept: OlderState[] = [];
    for (const state of states) {
      const older = kept.at(-1);
      if (wanted.includes(state)) kept.push(state);
      else if (older !== undefined) {
        const merged = await this.#unlessDamaged(older, () => this.#absorb(older, state)).catch(
          // The next backup tries again. Until then, dropping the oldest states may have made room.
          (error: unknown) => (isDiskFull(error) ? undefined : Promise.reject(error)),
        );
        if (merged === undefined) kept.push(state);
        else kept[kept.length - 1] = merged;
      }
    }
    return { keep, states: kept };
  }

  #stateOf(list: BackupList): OlderState | undefined {
    const { domain, name, point, takenAt, generation, hypervisor, memoryBytes, config, leftOut } = list;
    if (!point || !takenAt || !hypervisor || memoryBytes === undefined || config === undefined)
      return undefined;
    const vbds = imagesIn(this.#folder, list).map(({ disk, file, path, bytesMin }) => {
      const sizeBytes = Math.max(bytesMin, lstatSync(path, { throwIfNoEntry: false })?.size ?? 0);
      const { doubted } = list.sums?.files[file] ?? {};
      return { name: disk, file, sizeBytes, savedBlocks: 0, doubted };
    });
    const id = `${timeInName(list)}-${randomBytes(4).toString("hex")}`;
    return { id, domain, name, point, takenAt, generation, hypervisor, memoryBytes, config, leftOut, vbds };
  }

  /** Returns how many blocks the disk's log has afterwards. */
  async #save(
    { state, disk }: { state: OlderState; disk: OlderDisk },
    { former, next, patched }: Merge,
    later: CloseLater,
  ): Promise<number> {
    if (isWhole(disk)) return disk.savedBlocks;
    const path = join(this.#folder, disk.file);
    if (!isPresent(path)) throw new StorageError({ code: "STORAGE_NOT_FOUND", path });
    const stored = imagesIn(this.#folder, former).find(({ file }) => file === disk.file)?.sums;
    const sums = later(stored ? openSums(stored) : SumFile.create(path, { ...disk, readOnly: true }));
    sums.grow(disk.sizeBytes, { isZero: false });
    const image = new SummedStore(later(readImage(path, sums.sizeBytes)), sums, { what: path });
    const seal = next.sums?.files[disk.file]?.seal;
    const blocks =
      patched.has(disk.file) && seal !== undefined && seal.sizeBytes >= disk.sizeBytes
        ? await overwritten(image, {
            changes: later(new Changes(temporaryFilesOf(path)[1])),
            next: later(openSums({ path: sumFilesOf(path)[1], seal })),
          })
        : BlockBitmap.full(sums.blockCount);
    const saved = unionOf([blocks], disk.sizeBytes);
    if (saved.population === 0) return disk.savedBlocks;
    this.#take(Math.min(saved.population * BLOCK_SIZE_BYTES, lstatSync(path).blocks * 512));
    const log = await this.#openLog({ state, disk }, later);
    await log.save(image, [...saved.runs()]);
    return log.savedBlocks;
  }

  /** Adds the blocks of `newer` that `state` lacks to its logs. */
  async #absorb(state: OlderState, newer: OlderState): Promise<OlderState> {
    const vbds: OlderDisk[] = [];
    for (const disk of state.vbds) {
      const from = newer.vbds.find(({ file }) => file === disk.file);
      const savedBlocks = await closing(async (later) => {
        const source =
          from && !isWhole(disk) && (await readLog(this.#folder, { state: newer, disk: from }, later));
        if (!source) return disk.savedBlocks;
        const log = await this.#openLog({ state, disk }, later);
        await log.absorb({
          blocks: unionOf([source.blocks], disk.sizeBytes),
          read: (run, target) => source.read(run, target),
          sums: (run) => source.sums(run),
        });
        return log.savedBlocks;
      });
      vbds.push({ ...disk, savedBlocks });
    }
    return { ...state, vbds };
  }

  /** Opens a log for more blocks. Like an image, it is written only if no other path leads to it. */
  async #openLog(
    { state, disk }: { state: OlderState; disk: OlderDisk },
    later: CloseLater,
  ): Promise<UndoLog> {
    const path = join(this.#folder, undoFileOf(state, disk));
    if (disk.savedBlocks === 0) {
      await rm(path, { force: true });
      return UndoLog.load(later(FdByteFile.create(path)), disk);
    }
    await closing((later) => readLog(this.#folder, { state, disk }, later));
    if (lstatSync(path).nlink > 1) {
      await rm(`${path}.new`, { force: true });
      await copyToFile(path, `${path}.new`, { take: this.#take });
      await rename(`${path}.new`, path);
    }
    return UndoLog.load(later(FdByteFile.open(path, constants.O_RDWR | PLAIN_FILE)), disk);
  }

  /** Damage in an older state must not prevent a new backup. Returns undefined then. */
  async #unlessDamaged<T>({ takenAt }: Dated, work: () => Promise<T>): Promise<T | undefined> {
    try {
      return await work();
    } catch (error) {
      if (!(error instanceof StorageError) || !["STORAGE_CORRUPT", "STORAGE_NOT_FOUND"].includes(error.code))
        throw error;
      this.notes.push(
        `the state of ${localText(takenAt)} is damaged (${error.message}); \`sojourn check --from\` names all states that this affects`,
      );
      return undefined;
    }
  }
}

/** Deletes the logs that the list does not name: those of dropped states, and of interrupted backups. */
export async function removeUnusedLogs(folder: string, { history }: BackupList): Promise<void> {
  const used = new Set(history?.states.flatMap((state) => state.vbds.map((disk) => undoFileOf(state, disk))));
  for (const file of readdirSync(folder))
    if (UNDO_FILE.test(file) && !used.has(file)) await rm(join(folder, file), { force: true });
}

function keptOf(keep: string, states: readonly OlderState[], newest: Dated): OlderState[] {
  const atMsOf = ({ takenAt }: Dated): number => Date.parse(takenAt);
  const kept = keptBy<Dated>(parseKeep(keep)!, [...states, newest], { atMsOf, localMsOf });
  return states.filter((state) => kept.has(state));
}

/**
 * Returns the blocks in which the next backup differs from the image's. A block that it only mends is not among them, so
 * the older states are mended too.
 */
async function overwritten(
  image: SummedStore,
  { changes, next }: { changes: Changes; next: SumFile },
): Promise<BlockBitmap> {
  const { sums } = image;
  const common = { start: 0, count: Math.min(sums.blockCount, next.blockCount) };
  const blocks = new BlockBitmap(next.blockCount);
  for (const { offset, length } of changes.ranges) {
    const { start, count } = blocksTouched(offset, length);
    blocks.addRange(start, count);
  }
  // Another program may have put the new contents into the image, so the checksums count too.
  for (const run of [...sums.storedIn(common), ...next.storedIn(common)]) {
    const [before, after] = [sums.get(run), next.get(run)];
    for (let index = 0; index < run.count; index++)
      if (before[index] !== after[index] && before[index] !== SUM_UNKNOWN) blocks.add(run.start + index);
  }
  for (const run of runsIn(blocks, common)) {
    const [before, after] = [sums.get(run), next.get(run)];
    for (const [index, sum] of before.entries())
      if (sum !== SUM_UNKNOWN && sum === after[index] && (await isDamaged(image, run.start + index, sum)))
        blocks.deleteRange(run.start + index, 1);
  }
  return blocks;
}

/** Equal checksums alone do not prove that a block stays the same. */
async function isDamaged({ file, sizeBytes }: SummedStore, block: number, sum: number): Promise<boolean> {
  const { offset, length } = byteRangeOf({ start: block, count: 1 }, sizeBytes);
  const contents = Buffer.alloc(length);
  return (await readAround(file, offset, contents, "bulk")).length > 0 || sumOf(contents) !== sum;
}
