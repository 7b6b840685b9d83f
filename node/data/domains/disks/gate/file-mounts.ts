/**
 * Tells a deleted file from one whose file system is not mounted. A file that is created below an empty mount point is
 * hidden by the next mount, which shows the older file again.
 */

import { readlink, realpath, stat } from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { errnoOf } from "../../../../../storage/errors.ts";
import { unlessMissing } from "../../../../../storage/files/missing.ts";
import type { HostPaths } from "../../../../config/host-paths.ts";
import { fstabFolders, mountOf, mountsOf } from "../../../../system/mounts.ts";
import type { FileNotes } from "./file-notes.ts";
import type { Copy } from "./own-copies.ts";

export class FileMounts {
  readonly #dataDir: string;
  readonly #notes: FileNotes;
  /** By VM and path: the file's device number when its mount point was noted. */
  readonly #devices = new Map<string, Map<string, number>>();

  constructor({ dataDir }: Pick<HostPaths, "dataDir">, notes: FileNotes) {
    this.#dataDir = dataDir;
    this.#notes = notes;
  }

  /** Notes the file's mount point, because ZFS and systemd's mount units need no line in fstab. */
  async note({ domain, path }: Copy): Promise<void> {
    const info = await stat(path).catch(unlessMissing);
    const devices = this.#devices.get(domain) ?? new Map<string, number>();
    if (!info?.isFile() || devices.get(path) === info.dev) return;
    const folder = mountOf(await realpath(path), mountsOf("self"))?.folder;
    const [mount] = await this.#mayBeMissing(folder === undefined ? [] : [folder]);
    if (this.#notes.of(domain).mounts?.[path] !== mount)
      await this.#notes.change(domain, (notes) => {
        notes.mounts ??= {};
        if (mount === undefined) delete notes.mounts[path];
        else notes.mounts[path] = mount;
      });
    this.#devices.set(domain, devices.set(path, info.dev));
  }

  forget(domain: string): void {
    this.#devices.delete(domain);
  }

  /** If the path leads to no file, returns a mount point above it that is not mounted. */
  async missingFor({ domain, path }: Copy): Promise<string | undefined> {
    // Leave other errors to the file's next use, which names a remedy.
    const isGone = await stat(path).then(
      () => false,
      (error: unknown) => errnoOf(error) === "ENOENT",
    );
    if (!isGone) return undefined;
    const noted = Object.values(this.#notes.of(domain).mounts ?? {});
    return missingMountAbove(path, await this.#mayBeMissing([...noted, ...fstabFolders("/")]));
  }

  /** Leaves out the mount points above the data folder. The daemon runs on that folder, so it lacks no mount. */
  async #mayBeMissing(folders: readonly string[]): Promise<string[]> {
    const dataDir = await followed(this.#dataDir);
    return folders.filter((folder) => folder !== "/" && !isBelow(dataDir, folder));
  }
}

/** Returns the first of `folders` that is not mounted, and would hold the path if it were. */
export async function missingMountAbove(
  path: string,
  folders: readonly string[],
): Promise<string | undefined> {
  const real = await followed(path);
  const present = mountOf(real, mountsOf("self"))?.folder;
  if (present === undefined) return undefined;
  // Do not examine the folders: an unrelated one may hang. A mount point that is a link counts only by its note.
  return folders.find((folder) => isBelow(real, folder) && folder.length > present.length);
}

function isBelow(path: string, folder: string): boolean {
  return `${path}/`.startsWith(`${folder}/`);
}

/** Like `realpath`, but the path and the targets of its links may be missing. */
async function followed(path: string): Promise<string> {
  const real = await realpath(path).catch(unlessMissing);
  if (real !== undefined) return real;
  const folder = await followed(dirname(path));
  const target = await readlink(path).catch(unlessMissing);
  return target === undefined ? join(folder, basename(path)) : followed(resolve(folder, target));
}
