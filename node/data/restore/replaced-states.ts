/**
 * Keeps the state that a restore replaces, until `sojourn purge`. It is an ordinary backup folder, so another restore
 * brings it back:
 *
 *    vbds/replaced/<the VM's id>/<when>/backup.json, root.raw, …
 *
 * A file outside the VM's folder may be on another file system. It is renamed where it is, and the backup folder has a
 * symbolic link to it. Base images are linked into the folder, so they take no more space.
 */

import { readdirSync, readlinkSync, realpathSync, statSync } from "node:fs";
import { link, mkdir, rm, rmdir, symlink } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { diskLayersOf, formatOfLayerName, layerName } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { syncDirectoryOf } from "../../../storage/files/byte-file.ts";
import type { Reserve } from "../../../storage/files/free-space.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { occupiedBytes, sizeOfPath } from "../../../storage/files/path-size.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { sumsOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import {
  type BackupList,
  type FileSums,
  readList,
  stampOf,
  writeList,
} from "../../formats/backup/backup-list.ts";
import { sumFilesOf } from "../../formats/backup/folder-files.ts";
import type { TakeSpace } from "../../formats/backup/image-blocks.ts";
import { copyToFile } from "../attachment/copy-file.ts";
import type { LeftOverItem } from "../domains/copies/left-over-items.ts";
import type { PurgeDeps } from "../domains/copies/purge.ts";
import type { Gate } from "../domains/disks/gate/gate.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import { meterAt } from "./fetch-disks.ts";
import type { Plan, PlannedDisk } from "./restore-plan.ts";

export type Rename = { from: string; to: string };

export function replacedFolder(paths: HostPaths, domain: string, stamp: string): string {
  return join(topOf(paths), domain, stamp);
}

function topOf(paths: HostPaths): string {
  return join(paths.vbds, "replaced");
}

type Keeping = {
  plan: Pick<Plan, "stamp"> &
    Partial<Pick<Plan, "untouched">> & {
      disks: readonly Pick<PlannedDisk, "present" | "place" | "isFixed">[];
    };
  record: DomainRecord;
  vbds: readonly VbdRecord[];
  reserves: readonly Reserve[];
  atMs: number;
};

/**
 * Makes the backup folder for the VM's present state. Changes nothing of the VM: the folder is complete only after the
 * returned renames. Leaves out disks whose files are missing, and makes no folder if all are.
 */
export async function prepareReplaced(
  deps: PurgeDeps,
  { plan, record, vbds, reserves, atMs }: Keeping,
): Promise<Rename[]> {
  const { paths } = deps;
  const { id, name, generation, hypervisor, memoryBytes, config } = record;
  const folder = replacedFolder(paths, id, plan.stamp);
  const leftOut =
    plan.untouched?.map(({ name, format, sizeBytes }) => ({
      name,
      format,
      sizeBytes,
      index: vbds.findIndex((vbd) => vbd.name === name),
    })) ?? [];
  const replaced = vbds.filter(
    ({ name, path }) => isPresent(path) && leftOut.every((disk) => disk.name !== name),
  );
  if (replaced.length === 0) return [];
  await mkdir(folder, { recursive: true, mode: 0o700 });
  const renames: Rename[] = [];
  const images: BackupList["vbds"] = [];
  const files: Record<string, FileSums> = {};
  for (const vbd of withFormats(record, replaced)) {
    const file = `${vbd.name}.${vbd.isQcow2 ? "qcow2" : "raw"}`;
    const image = join(folder, file);
    const disk = plan.disks.find(({ present }) => present?.name === vbd.name);
    const from = disk?.place ?? vbd.path;
    if (disk?.isFixed) {
      const seal = await salvage(from, image, meterAt(image, reserves));
      if (seal !== undefined) files[file] = { seal, fileBytes: statSync(image).size };
    } else if (disk === undefined && !(deps.domains.vbds.gate.isOwn(vbd) && statSync(from).isFile())) {
      // The VM loses this disk. A device, or the user's own file, stays as it is.
      await symlink(from, image);
    } else if (dirname(from) === paths.domainFolder(id)) renames.push({ from, to: image });
    else {
      renames.push({ from, to: `${from}.replaced-${plan.stamp}` });
      await symlink(renames.at(-1)!.to, image);
    }
    for (const name of diskLayersOf(record, vbd.name).map(layerName))
      await linkLayer(join(dirname(vbd.path), name), join(folder, name));
    const holder = disk?.isFixed ? image : from;
    images.push({ name: vbd.name, file, ...(statSync(holder).isFile() && { asWritten: stampOf(holder) }) });
  }
  const taken = { point: `before-restore-${plan.stamp}`, takenAt: new Date(atMs).toISOString(), generation };
  const sums = { files, checkedAt: taken.takenAt };
  await writeList(folder, {
    domain: id,
    name,
    ...taken,
    hypervisor,
    memoryBytes,
    config,
    vbds: images,
    ...(leftOut.length > 0 && { leftOut: leftOut.toSorted((a, b) => a.index - b.index) }),
    sums,
  });
  for (const path of [folder, dirname(folder), topOf(paths)]) syncDirectoryOf(path);
  return renames;
}

/**
 * Copies a disk that the restore overwrites. An unreadable block may be the reason for the restore, so it must not stop
 * it. Returns a seal that marks such blocks as damaged, if there are any.
 */
async function salvage(from: string, image: string, take: TakeSpace): Promise<FileSums["seal"] | undefined> {
  const sums = SumFile.create(sumFilesOf(image)[0], { sizeBytes: sizeOfPath(from) });
  try {
    await copyToFile(from, image, {
      mayClone: false,
      take,
      onUnreadable: (block) => sums.damaged.add(block),
    });
    return sums.damaged.population === 0 ? undefined : await sums.seal();
  } finally {
    await sums.close();
  }
}

/**
 * Gives a disk of a prepared state its checksums. `readAll` passes all of the disk's data to `take`, in whole blocks: the
 * restore reads it anyway.
 */
export async function sumReplaced(
  folder: string,
  { name, sizeBytes }: VbdRecord,
  readAll: (take: (offset: number, contents: Uint8Array) => void) => Promise<void>,
): Promise<void> {
  const list = (await readList(folder)) as BackupList;
  const { file, asWritten = "0" } = list.vbds.find((image) => image.name === name)!;
  const sums = SumFile.create(sumFilesOf(join(folder, file))[0], { sizeBytes, isZero: true });
  try {
    await readAll((offset, contents) => sums.set(offset / BLOCK_SIZE_BYTES, sumsOf(contents)));
    list.sums!.files[file] = { seal: await sums.seal(), fileBytes: Number.parseInt(asWritten, 10) };
  } finally {
    await sums.close();
  }
  await writeList(folder, list);
}

/** Skips a lost layer, so that a restore can bring it back, and one that another disk has linked already. */
async function linkLayer(layer: string, to: string): Promise<void> {
  if (!isPresent(layer) || isPresent(to)) return;
  // A hard link fails across file systems.
  await link(realpathSync(layer), to).catch(() => symlink(layer, to));
}

/** Lists the replaced states on this host, for `sojourn purge`. */
export async function replacedStates({
  paths,
  metadata,
  domains,
  self,
}: PurgeDeps & { self: string }): Promise<LeftOverItem[]> {
  const found: LeftOverItem[] = [];
  for (const domain of namesIn(topOf(paths))) {
    const record = await metadata.domains.get(domain);
    for (const path of replacedFolders(paths, domain)) {
      const list = await readList(path).catch(() => undefined);
      const {
        name = "VM",
        takenAt = "an unknown time",
        generation = 0,
      } = list === "damaged" ? {} : (list ?? {});
      const bytes = filesOfReplaced(path)
        .filter((file) => !isSharedLayer(file))
        .reduce((sum, file) => sum + occupiedBytes(file), 0);
      const called = record?.name ?? name;
      // Suggest `--as` on other hosts, because only the VM's own host can restore over it.
      const undo =
        record === undefined || record.owner === self
          ? `${toType`sojourn restore ${called} --from ${path}`} brings it back`
          : `${toType`sojourn restore ${called} --from ${path} --as NAME`} makes a new VM of it`;
      const files = [{ path, bytes, generation, reason: `a restore replaced it at ${takenAt}; ${undo}` }];
      const remove = async (): Promise<string[]> => {
        await removeReplaced(domains.vbds.gate, domain, path);
        return [path];
      };
      found.push({ kind: "replaced-state", domain, files, remove });
    }
  }
  return found;
}

/** Keeps the whole state if a user has given one of its images to a VM. */
export async function removeReplaced(gate: Gate, domain: string, folder: string): Promise<void> {
  if (!(await gate.removeStates(domain, filesOfReplaced(folder)))) return;
  await rm(folder, { recursive: true, force: true });
  // Ignore the error: the VM has other replaced states.
  await rmdir(dirname(folder)).catch(() => undefined);
}

export function replacedFolders(paths: HostPaths, domain: string): string[] {
  return namesIn(join(topOf(paths), domain)).map((stamp) => replacedFolder(paths, domain, stamp));
}

/**
 * Returns the files that belong to the state: those in the folder, and those that its restore has renamed elsewhere.
 */
export function filesOfReplaced(folder: string): string[] {
  const entries = isPresent(folder) ? readdirSync(folder, { withFileTypes: true }) : [];
  return entries.flatMap((entry) => {
    const path = join(folder, entry.name);
    if (!entry.isSymbolicLink()) return entry.isFile() ? [path] : [];
    const target = readlinkSync(path);
    return target.endsWith(`.replaced-${basename(folder)}`) && isPresent(target) ? [target] : [];
  });
}

/** True for a layer that has another name, so that deleting this one frees nothing. */
function isSharedLayer(file: string): boolean {
  return formatOfLayerName(basename(file)) !== undefined && statSync(file).nlink > 1;
}

function namesIn(folder: string): string[] {
  const entries = isPresent(folder) ? readdirSync(folder, { withFileTypes: true }) : [];
  return entries
    .filter((entry) => entry.isDirectory())
    .map(({ name }) => name)
    .toSorted();
}
