/**
 * The gate for layers. A layer's name says what it must contain, so the first question is whether another program has
 * written to it: after `virsh blockcommit` or `qemu-img commit`, it holds a VM's newest data. A layer is replaced or
 * deleted by its name, which does no harm to its other names, and none to its readers.
 */

import { lstatSync, realpathSync, statSync } from "node:fs";
import { link, rename, rm, symlink } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { formatOfLayerName } from "../../../../../protocol/layers.ts";
import { partOf, syncPath } from "../../../../../storage/blocks/layer-file.ts";
import { isPresent } from "../../../../../storage/files/missing.ts";
import { NodeError } from "../../../../errors/errors.ts";
import type { DataDeps } from "../../../deps.ts";
import { refuseOpenElsewhere } from "../vbd-users.ts";
import { definedUses, type UsersDeps } from "./file-users.ts";

export type LayerGateDeps = UsersDeps &
  DataDeps<"log"> & {
    /** Returns the VMs that run on this host, or may, and whose disks lie on the layer. */
    ownersOf(path: string): Promise<{ id: string; name: string }[]>;
  };

/**
 * A file with other contents than its layer's. `isWritten`: its time has changed, so this is no damage. `restored`: the
 * VM whose disks a restore is replacing.
 */
export type WrongFile = { path: string; isWritten: boolean; restored?: string | undefined };

const WRITTEN_IS_KEPT = "another program has written to a base image; its file is kept until you delete it";

export class LayerGate {
  readonly #deps: LayerGateDeps;

  constructor(deps: LayerGateDeps) {
    this.#deps = deps;
  }

  /** Throws FILE_UNUSABLE, LAYER_CHANGED or VBD_BUSY if a VM may need what the file holds now. */
  async refuseReplacing({ path, isWritten, restored = "" }: WrongFile): Promise<void> {
    const isHere = (file: { path: string }): boolean => isSameName(file.path, path);
    const isThere = isPresent(path);
    const uses = isThere
      ? (await definedUses(this.#deps, { domain: restored, path }, path)).filter(isHere)
      : [];
    if ((await this.#deps.metadata.vbds.list()).some(isHere) || uses.some((use) => use.isWritten)) {
      const reason = "a base image needs this file name, but a block commit has made the file a VM's disk";
      const remedy =
        "give that disk another file with `virsh blockcopy VM DISK FILE --transient-job --pivot`";
      throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
    }
    if (!isThere || !isWritten) return;
    const owner = (await this.#deps.ownersOf(path)).find(({ id }) => id !== restored);
    const domain = owner?.name ?? uses.find(({ isOwn }) => !isOwn)?.vm;
    if (domain !== undefined) throw new NodeError("LAYER_CHANGED", { domain, path, use: "a base image" });
    if (isOnlyName(path)) await refuseOpenElsewhere(path);
  }

  /** Call this just before a whole layer takes the file's name. A written file gets another name, if it has none. */
  async makeWay(file: WrongFile): Promise<void> {
    const { path, isWritten } = file;
    await this.refuseReplacing(file);
    if (!isWritten || !isOnlyName(path)) return;
    const kept = `${path}.written-${Date.now()}`;
    await link(path, kept);
    this.#deps.log.warn(WRITTEN_IS_KEPT, { path, kept });
  }

  /**
   * Gives `from` the file's name too, and changes neither its mode nor its owner. Across file systems, only a user's file
   * gets a symbolic link: a layer in another folder may be deleted with its VMs. Returns false if it has to be copied.
   */
  async link(from: string, file: WrongFile): Promise<boolean> {
    // A deleted file cannot be linked, even if a guest still has it open.
    if (statSync(from).nlink === 0) return false;
    const real = realpathSync(from);
    const next = `${partOf(file.path)}-link`;
    await rm(next, { force: true });
    try {
      await link(real, next);
    } catch {
      if (formatOfLayerName(basename(real)) !== undefined) return false;
      await symlink(real, next);
    }
    try {
      await this.makeWay(file);
      await rename(next, file.path);
    } finally {
      await rm(next, { force: true });
    }
    await syncPath(dirname(file.path));
    return true;
  }

  /**
   * Deletes a layer that no record, VM or image names, unless a process writes to it or has done so. A written file may be
   * the disk of a VM that this host does not know: another host may have mounted the folder.
   */
  async remove(path: string, isWritten: () => Promise<boolean>): Promise<void> {
    try {
      if (isOnlyName(path)) {
        await refuseOpenElsewhere(path);
        if (await isWritten()) return this.#deps.log.warn(WRITTEN_IS_KEPT, { path });
      }
    } catch (error) {
      return this.#deps.log.warn("a file stays as it is", { path, error });
    }
    for (const file of [path, partOf(path)]) await rm(file, { force: true });
  }
}

function isOnlyName(path: string): boolean {
  const facts = lstatSync(path, { throwIfNoEntry: false });
  return facts?.isFile() === true && facts.nlink === 1;
}

/** Whether the paths name one entry of one folder, perhaps through symbolic links to that folder. */
function isSameName(one: string, other: string): boolean {
  if (basename(one) !== basename(other)) return false;
  const real = (path: string): string =>
    isPresent(dirname(path)) ? join(realpathSync(dirname(path)), basename(path)) : path;
  return real(one) === real(other);
}
