/** Reads a backup folder for a restore, and changes nothing in it. This runs in the command's process. */

import { existsSync, lstatSync, readlinkSync, realpathSync, statSync } from "node:fs";
import { join, resolve } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layerName, layersOf } from "../../../protocol/layers.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { ReadPace } from "../../../storage/blocks/layer-file.ts";
import { StorageError } from "../../../storage/errors.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import { hostPaths } from "../../config/host-paths.ts";
import { PIECE_BYTES, type RestoreSource, sourceOf } from "../../data/restore/restore-source.ts";
import { NodeError } from "../../errors/errors.ts";
import {
  type BackupList,
  doubtedText,
  doubtedTexts,
  type ExaminedList,
  examineList,
  formatOf,
  LIST,
  listProblemOf,
  type OlderState,
  stampOf,
} from "../../formats/backup/backup-list.ts";
import {
  checkFile,
  checkFolder,
  damageTexts,
  type FileCheck,
  type FolderCheck,
  isSound,
} from "../../formats/backup/folder-check.ts";
import { imagesIn, lostFileOf, temporaryFilesOf } from "../../formats/backup/folder-files.ts";
import { contentsOf, readImage } from "../../formats/backup/image-blocks.ts";
import type { RestoredState } from "../../ipc/restore-side.ts";
import type { CloseLater } from "../../system/closing.ts";
import { formatSize } from "../../system/sizes.ts";
import { lockFolder } from "./folder-lock.ts";
import { checkHistory } from "./history-check.ts";
import { olderImage } from "./older-image.ts";
import { stateCalled } from "./older-states.ts";
import { newestImage, RestoredImage, Zeroes } from "./restored-image.ts";

/**
 * `dataDir`: this host's data folder. `isSalvage`: accept a damaged backup. `onRead`: progress of a damage scan. `point`:
 * names one of the folder's states, as `stateCalled` takes it; by default the newest.
 */
export type FolderOptions = ReadPace & { dataDir?: string; isSalvage?: boolean; point?: string | undefined };

export type FolderSource = RestoreSource & {
  /** Call this after a failed restore. If a read hit damage, scans for all damage and throws RESTORE_FOLDER. */
  refuseDamaged(): Promise<void>;
  /** The disks in the order of `describe`, and the layers by their names. */
  stores: readonly BlockStore[];
  layers: ReadonlyMap<string, BlockStore>;
};

/** One state of the folder, with its open disks. `checks`: what is known of the folder's files. */
type Opened = Checked & {
  described: Omit<OlderState, "id" | "vbds">;
  images: { vbd: RestoredState["vbds"][number]; store: RestoredImage }[];
};

const OTHER_BACKUP = "restore another backup";

/** Opens the folder, and locks it against backups until `later` closes it. Throws RESTORE_FOLDER. */
export async function openFolder(
  folder: string,
  later: CloseLater,
  options: FolderOptions = {},
): Promise<FolderSource> {
  try {
    return await open(folder, later, options);
  } catch (error) {
    if (error instanceof NodeError) throw error;
    return refuse(folder, messageOf(error), `check the folder's disk and permissions, or ${OTHER_BACKUP}`);
  }
}

async function open(folder: string, later: CloseLater, options: FolderOptions): Promise<FolderSource> {
  const { dataDir, point: wanted } = options;
  const nameIt = `name the folder that \`sojourn backup --to\` wrote, with ${LIST} in it`;
  if (!existsSync(folder))
    refuse(folder, "the folder does not exist", "check the name, and that its disk is mounted");
  if (!statSync(folder).isDirectory()) refuse(folder, "it is not a folder", nameIt);
  const unlock =
    (await lockFolder(folder, { writes: false })) ??
    refuse(folder, "a backup or another restore uses the folder now", "wait until that has finished");
  later({ close: unlock });
  const examined = await examineList(folder);
  const { list } = examined;
  if (examined.state === "missing") refuse(folder, `it has no ${LIST}`, nameIt);
  if (list === undefined) refuse(folder, `its ${LIST} is not Sojourn's, or is damaged`, OTHER_BACKUP);
  if (!isReplacedState(folder, dataDir)) refuseLinks(folder, list);
  const number =
    wanted === undefined
      ? undefined
      : stateCalled(wanted, list, (reason, remedy) => refuse(folder, reason, remedy));
  const states = number === undefined ? [] : (list.history?.states.slice(number) ?? []);
  const opening = { ...options, examined: { ...examined, list }, later };
  const { described, images, checks, notes } = await (states.length > 0
    ? openOlder(folder, states, opening)
    : openNewest(folder, opening));
  const { domain, name, point, takenAt, generation, hypervisor, memoryBytes, config } = described;
  for (const { index, ...disk } of described.leftOut ?? []) {
    const store = new RestoredImage(new Zeroes(disk.sizeBytes), { ...disk, salvaged: [] });
    images.splice(index, 0, { vbd: { ...disk, isPadded: false, isLeftOut: true }, store });
  }
  const layers = openLayers(folder, config, later);
  // Ignore the folder's damaged layers: this host may have intact copies of them.
  for (const { file, damaged } of checks) if (damaged.length > 0) layers.delete(file);
  const state: RestoredState = {
    domain,
    name,
    point,
    atMs: Date.parse(takenAt),
    ...(generation !== undefined && { generation }),
    settings: { hypervisor, memoryBytes, config },
    vbds: images.map(({ vbd }) => vbd),
    layers: [...layers.keys()],
    notes,
  };
  const paths = imagesIn(folder, list)
    .map(({ path }) => path)
    .filter(existsSync);
  const asOpened = await Promise.all(paths.map((path) => lastChangeOf(path)));
  const confirm = async (): Promise<void> => {
    for (const [index, path] of paths.entries())
      if ((await lastChangeOf(path)) !== asOpened[index])
        throw new Error(`another program changed ${path} while it was read`);
  };
  const stores = images.map(({ store }) => store);
  return {
    ...sourceOf(state, { stores, confirm }),
    stores,
    layers,
    refuseDamaged: async () => {
      if (images.some(({ store }) => store.hasFailed)) await refuseDamaged(folder, options);
    },
    readLayer: (name, offset) => {
      const store = layers.get(name)!;
      return contentsOf(store, { offset, length: Math.min(PIECE_BYTES, store.sizeBytes - offset) });
    },
  };
}

type Opening = FolderOptions & { examined: ExaminedList & { list: BackupList }; later: CloseLater };

async function openNewest(folder: string, { examined, later, ...options }: Opening): Promise<Opened> {
  const { list } = examined;
  const { point, takenAt, generation, hypervisor, memoryBytes, config, leftOut } = list.next ?? list;
  const last = list.history?.states.at(-1);
  const other = last ? `${toType`--point ${last.point}`} restores the state before it` : OTHER_BACKUP;
  if (!point || !takenAt || !hypervisor || memoryBytes === undefined || config === undefined)
    refuse(folder, "its backup was interrupted, and the images may be a mixture of two states", other);
  const lost = list.next && lostFileOf(folder, list.next);
  if (lost !== undefined)
    refuse(
      folder,
      `its backup was interrupted, and ${lost} is missing or incomplete`,
      `put it back, or ${other}`,
    );
  const files = imagesIn(folder, list);
  for (const { file, path } of files)
    if (!existsSync(path)) refuse(folder, `${file} is missing`, `copy the file there, or ${OTHER_BACKUP}`);
  const { checks, notes } = await (options.isSalvage
    ? salvage(folder, options)
    : precheck(folder, examined, options));
  const images = files.map((file, index) => {
    const store = newestImage(file, checks[index]!.damaged, later);
    const isPadded = file.sizeBytes !== undefined;
    return {
      vbd: { name: file.disk, format: formatOf(file.file), sizeBytes: store.sizeBytes, isPadded },
      store,
    };
  });
  return {
    described: {
      domain: list.domain,
      name: list.name,
      point,
      takenAt,
      generation,
      hypervisor,
      memoryBytes,
      config,
      leftOut,
    },
    images,
    checks,
    notes: [...notes, ...doubtedTexts(list), ...checks.flatMap((check) => warningsOf(folder, list, check))],
  };
}

/** Opens the first of `states`. Damage that only affects other states does not matter. */
async function openOlder(
  folder: string,
  states: readonly OlderState[],
  { examined, later, ...options }: Opening,
): Promise<Opened> {
  const [state, { list }, isSalvage] = [states[0]!, examined, options.isSalvage === true];
  if (examined.state === "damaged" && !isSalvage) await refuseDamaged(folder, options);
  const images: Opened["images"] = [];
  for (const disk of state.vbds) {
    const store = await olderImage(folder, { list, states, disk, isSalvage }, later).catch(
      (error: unknown) =>
        error instanceof StorageError ? refuseDamaged(folder, options) : Promise.reject(error),
    );
    const vbd = { name: disk.name, format: formatOf(disk.file), sizeBytes: disk.sizeBytes, isPadded: false };
    images.push({ vbd, store });
  }
  const notes = isSalvage ? (await salvage(folder, options)).notes : [listProblemOf(examined) ?? []].flat();
  const doubted = state.vbds.flatMap(({ file, doubted = [] }) => doubtedText(file, doubted));
  return { described: state, images, checks: [], notes: [...notes, ...doubted] };
}

/** Whether the daemon created this folder to keep the disks that a restore replaced. It then contains links. */
function isReplacedState(folder: string, dataDir: string | undefined): boolean {
  const vbds = dataDir === undefined ? undefined : hostPaths(dataDir).vbds;
  return vbds !== undefined && existsSync(vbds) && realpathSync(folder).startsWith(`${realpathSync(vbds)}/`);
}

/** Refuses links and devices. With one, a user who can write to the folder could give the guest any data of this host. */
function refuseLinks(folder: string, { vbds, next }: BackupList): void {
  const images = (next?.vbds ?? vbds).map(({ file }) => join(folder, file));
  for (const path of [...images, ...(next ? images.flatMap(temporaryFilesOf) : [])]) {
    const found = lstatSync(path, { throwIfNoEntry: false });
    if (found === undefined || found.isFile()) continue;
    if (!found.isSymbolicLink()) refuse(folder, `${path} is not a regular file`, OTHER_BACKUP);
    const target = resolve(realpathSync(folder), readlinkSync(path));
    refuse(
      folder,
      `${path} is a symbolic link to ${target}`,
      `if that is the VM's image, ${toType`cp --remove-destination ${target} ${path}`} puts it in the link's place`,
    );
  }
}

/** Opens those of the VM's layers that the folder has, by their names. The daemon checks their contents. */
function openLayers(folder: string, config: string, later: CloseLater): Map<string, BlockStore> {
  const found = layersOf({ config }).filter((layer) =>
    statSync(join(folder, layerName(layer)), { throwIfNoEntry: false })?.isFile(),
  );
  const sizes = new Map(found.map((layer) => [layerName(layer), layer.sizeBytes]));
  return new Map([...sizes].map(([name, size]) => [name, later(readImage(join(folder, name), size))]));
}

/** `checks` lists the results for the images first, in disk order. */
type Checked = { checks: FileCheck[]; notes: string[] };

/** Checks all but the images' data, which is checked as it is restored. Throws RESTORE_FOLDER. */
async function precheck(
  folder: string,
  examined: ExaminedList & { list: BackupList },
  pace: ReadPace,
): Promise<Checked> {
  const { state, list } = examined;
  const checks: FileCheck[] = [];
  for (const file of imagesIn(folder, list)) {
    // A user may copy only `backup.json` and the images. The spare list is valid only with its checksums.
    const isLeftOut = state === "sound" && file.sums?.seal.stored && !existsSync(file.sums.path);
    checks.push(await checkFile(isLeftOut ? { ...file, sums: undefined } : file, { choose: () => [] }));
  }
  if (state === "damaged" || !checks.every(isSound)) await refuseDamaged(folder, pace);
  return { checks, notes: [listProblemOf(examined) ?? []].flat() };
}

async function salvage(folder: string, options: FolderOptions): Promise<Checked> {
  const check = await checkFolder(folder, options);
  return {
    checks: check.files,
    notes: (await allDamage(folder, check, options)).map(
      (text) => `salvaged, so the VM may have wrong data: ${text}`,
    ),
  };
}

/** The older states are checked only if the user wants one. */
async function allDamage(folder: string, check: FolderCheck, options: FolderOptions): Promise<string[]> {
  const older = options.point === undefined ? [] : (await checkHistory(folder, check, options)).damage;
  return [...damageTexts(check), ...older];
}

async function refuseDamaged(folder: string, options: FolderOptions): Promise<never> {
  const damage = await allDamage(folder, await checkFolder(folder, options), options);
  if (damage.length === 0)
    refuse(
      folder,
      "a read from the backup failed or gave wrong data, but succeeded when it was repeated",
      "check the folder's disk, and try again",
    );
  refuse(
    folder,
    damage.join("; "),
    `no disk was changed; ${OTHER_BACKUP}, or add --salvage to restore this one with its damage`,
  );
}

/** Returns warnings about data that the restore cannot verify. */
function warningsOf(folder: string, { vbds }: BackupList, { file, unknownBytes }: FileCheck): string[] {
  if (unknownBytes === 0) return [];
  const warnings = [`${formatSize(unknownBytes)} of ${file} have no checksums, so damage there is not found`];
  const { asWritten } = vbds.find((image) => image.file === file) ?? {};
  if (asWritten !== undefined && asWritten !== stampOf(join(folder, file)))
    warnings.push(
      `${file} has a different time or size than when the backup wrote it: it is a copy, or another program has changed it`,
    );
  return warnings;
}

function refuse(folder: string, reason: string, remedy: string): never {
  throw new NodeError("RESTORE_FOLDER", { folder, reason, remedy });
}
