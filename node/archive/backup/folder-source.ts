/** Reads a backup folder for a restore, and changes nothing in it. This runs in the command's process. */

import { existsSync, lstatSync, readlinkSync, realpathSync, statSync } from "node:fs";
import { join, resolve } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { layerName, layersOf } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { DeviceBlockStore } from "../../../storage/blocks/device-block-store.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { hostPaths } from "../../config/host-paths.ts";
import {
  type BackupList,
  formatOf,
  LIST,
  lockFolder,
  type NextBackup,
  readList,
  stampOf,
} from "../../data/backup/backup-list.ts";
import { contentsOf, readImage } from "../../data/backup/image-blocks.ts";
import { PIECE_BYTES, type RestoreSource, sourceOf } from "../../data/restore/restore-source.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RestoredState } from "../../ipc/restore-side.ts";
import type { CloseLater } from "../../system/closing.ts";
import { ChangedImage, Changes } from "./changes-file.ts";
import { lostFileOf, temporaryFilesOf } from "./folder-image.ts";

type OpenImage = { vbd: RestoredState["vbds"][number]; path: string; store: BlockStore; note?: string };

const OTHER_BACKUP = "restore another backup";

/** Opens the folder, and locks backups out until `later` closes it. `dataDir` is this host's. Throws RESTORE_FOLDER. */
export async function openFolder(
  folder: string,
  later: CloseLater,
  dataDir?: string,
): Promise<RestoreSource> {
  try {
    return await open(folder, later, dataDir);
  } catch (error) {
    if (error instanceof NodeError) throw error;
    return refuse(folder, messageOf(error), `check the folder's disk and permissions, or ${OTHER_BACKUP}`);
  }
}

async function open(folder: string, later: CloseLater, dataDir: string | undefined): Promise<RestoreSource> {
  const nameIt = `name the folder that \`sojourn backup --to\` wrote, with ${LIST} in it`;
  if (!existsSync(folder))
    refuse(folder, "it does not exist", "check the name, and that its disk is mounted");
  if (!statSync(folder).isDirectory()) refuse(folder, "it is not a folder", nameIt);
  const unlock =
    (await lockFolder(folder)) ??
    refuse(folder, "a backup or another restore uses it now", "wait until that has finished");
  later({ close: unlock });
  const list = (await readList(folder)) ?? refuse(folder, `it has no ${LIST}`, nameIt);
  if (list === "damaged") refuse(folder, `its ${LIST} is not Sojourn's, or is damaged`, OTHER_BACKUP);
  const { point, takenAt, generation, hypervisor, memoryBytes, config } = list.next ?? list;
  if (!point || !takenAt || !hypervisor || memoryBytes === undefined || config === undefined)
    refuse(folder, "its backup was interrupted, and the images may be a mixture of two states", OTHER_BACKUP);
  if (!isReplacedState(folder, dataDir)) refuseLinks(folder, list);
  const lost = list.next && lostFileOf(folder, list.next);
  if (lost !== undefined)
    refuse(
      folder,
      `its backup was interrupted, and ${lost} is missing or incomplete`,
      `put it back, or ${OTHER_BACKUP}`,
    );
  const images =
    list.next?.vbds.map((image) => openUnfinished(folder, image, later)) ??
    list.vbds.flatMap(({ name, ...image }) => (name ? [openImage(folder, { ...image, name }, later)] : []));
  const layers = openLayers(folder, config, later);
  const state: RestoredState = {
    domain: list.domain,
    name: list.name,
    point,
    atMs: Date.parse(takenAt),
    ...(generation !== undefined && { generation }),
    settings: { hypervisor, memoryBytes, config },
    vbds: images.map(({ vbd }) => vbd),
    layers: [...layers.keys()],
    notes: images.flatMap(({ note }) => note ?? []),
  };
  const asOpened = await Promise.all(images.map(({ path }) => lastChangeOf(path)));
  const confirm = async (): Promise<void> => {
    for (const [index, { path }] of images.entries())
      if ((await lastChangeOf(path)) !== asOpened[index])
        throw new Error(`another program changed ${path} while it was read`);
  };
  return {
    ...sourceOf(state, { stores: images.map(({ store }) => store), confirm }),
    readLayer: (name, offset) => {
      const store = layers.get(name)!;
      return contentsOf(store, { offset, length: Math.min(PIECE_BYTES, store.sizeBytes - offset) });
    },
  };
}

/** Whether the daemon has made the folder, which then links to the disks that a restore has replaced. */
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

function openImage(
  folder: string,
  { name, file, asWritten }: BackupList["vbds"][number] & { name: string },
  later: CloseLater,
): OpenImage {
  const path = join(folder, file);
  if (!existsSync(path)) refuse(folder, `${file} is missing`, `copy it there, or ${OTHER_BACKUP}`);
  const sizeBytes = sizeOfPath(path);
  const writtenBytes = Math.max(BLOCK_SIZE_BYTES, Number.parseInt(asWritten ?? "0", 10));
  if (sizeBytes < writtenBytes)
    refuse(
      folder,
      `${file} has only ${sizeBytes} of ${writtenBytes} bytes`,
      `copy it again, or ${OTHER_BACKUP}`,
    );
  // Accept a device: the disks that an earlier restore has set aside may include one.
  const isDevice = statSync(path).isBlockDevice();
  const store = later(
    isDevice ? DeviceBlockStore.open(path, { sizeBytes, readOnly: true }) : readImage(path, sizeBytes),
  );
  const isChanged = asWritten !== undefined && asWritten !== stampOf(path);
  const note = `${file} has a different time or size than when the backup wrote it: it is a copy, or another program has changed it`;
  return {
    vbd: { name, format: formatOf(file), sizeBytes, isPadded: false },
    path,
    store,
    ...(isChanged && { note }),
  };
}

/** Opens a disk of a backup that was interrupted while it updated the images. */
function openUnfinished(
  folder: string,
  { name, file, sizeBytes, how }: NextBackup["vbds"][number],
  later: CloseLater,
): OpenImage {
  const [newFile, changesFile] = temporaryFilesOf(join(folder, file));
  const path = how === "new" && existsSync(newFile) ? newFile : join(folder, file);
  const image = later(readImage(path, sizeBytes));
  const store = how === "new" ? image : new ChangedImage(image, later(new Changes(changesFile)));
  return { vbd: { name, format: formatOf(file), sizeBytes, isPadded: true }, path, store };
}

function refuse(folder: string, reason: string, remedy: string): never {
  throw new NodeError("RESTORE_FOLDER", { folder, reason, remedy });
}
