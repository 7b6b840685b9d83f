/**
 * Turns the files below a user's qcow2 image (an overlay) into layers, and undoes that. The overlay's header is the only
 * thing of the user's that is written.
 *
 *     web.qcow2 ─▶ box.qcow2 ─▶ base.img          web.qcow2 ─▶ sojourn-layer-1….qcow2 ─▶ sojourn-layer-2….raw
 *
 * The lowest file gets a link. A file in the middle names the next one by a path of this host, so its layer is a copy
 * with another header. A layer's name therefore stands for all the contents below it.
 */

import { statSync } from "node:fs";
import { dirname, join } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import { type DiskLayer, layerName } from "../../../../protocol/layers.ts";
import { identityOf, type LayerSource, syncPath } from "../../../../storage/blocks/layer-file.ts";
import { layerIn, withLayerIn } from "../../../../storage/blocks/qcow2-backing.ts";
import { readHead, readLayout } from "../../../../storage/blocks/qcow2-layout.ts";
import { NodeError } from "../../../errors/errors.ts";
import { backingOf, type LowerFile, readChain } from "../../../hypervisors/backing-chain.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import { type ProgramFailed, qemuImg } from "../../../system/run.ts";
import { refuseOpenElsewhere } from "../disks/vbd-users.ts";
import type { LayerNotes } from "./layer-notes.ts";
import type { LayerStore } from "./layer-store.ts";

/** A VM's disk that is a qcow2 image. `config`: the VM's settings. */
export type Image = { hypervisor: Hypervisor; config: string; disk: string; path: string };

/** A file below an image, and the layer that it is or becomes. */
export type Lower = { layer: DiskLayer; source: LayerSource };

export class Overlays {
  readonly #store: LayerStore;
  readonly #notes: LayerNotes;

  constructor(store: LayerStore, notes: LayerNotes) {
    this.#store = store;
    this.#notes = notes;
  }

  /**
   * Returns the files below the image, from the top. Writes to none of them. Throws HYPERVISOR_IMMOVABLE, VBD_BUSY,
   * FILE_UNUSABLE.
   */
  async examine({ hypervisor, config, disk, path }: Image): Promise<Lower[]> {
    if (backingOf(path) === undefined) return [];
    const guest = await hypervisor.manager?.overlays.chainOf(config, disk);
    const chain = readChain(path, guest?.listed);
    for (const lower of chain) {
      await refuseOpenElsewhere(lower.path, { vbd: `${lower.path}, a backing file of ${path},` });
      if (guest?.hasOpen?.(lower.path) !== false) continue;
      const reason =
        "the file has been replaced since the guest was started, and the guest still reads the old file";
      const remedy = `put the old file back, or copy its contents into the disk with ${toType`virsh blockpull VM ${disk} --wait`}`;
      throw new NodeError("FILE_UNUSABLE", { path: lower.path, reason, remedy });
    }
    return this.layersFor(disk, chain);
  }

  /** Returns the layers that the files of a chain are or become. */
  async layersFor(disk: string, chain: readonly LowerFile[]): Promise<Lower[]> {
    const lowers: Lower[] = [];
    for (const { path, format } of chain.toReversed()) {
      const source = { path, head: lowers[0] && headFor(path, layerName(lowers[0].layer)) };
      const sha256 = await this.#store.sha256Of(source);
      lowers.unshift({ layer: { disk, sha256, sizeBytes: statSync(path).size, format }, source });
    }
    return lowers;
  }

  /**
   * Makes the image's header name the first of its layers, which lie beside it already. Returns the name that the header
   * had; undefined if it has not changed.
   */
  async takeOver(image: Image, top: Lower): Promise<string | undefined> {
    const layer = layerName(top.layer);
    if (layerIn(readHead(image.path)) === layer) return undefined;
    const { name } = backingOf(image.path)!;
    // Note the old name first, so that no crash loses it.
    await this.#notes.change(({ headers }) => {
      const before = headers[image.path];
      // If one layer replaces another, keep the name of the user's original backing file.
      headers[image.path] = {
        name: before?.layer === name ? before.name : name,
        format: top.layer.format,
        layer,
      };
    });
    await this.#name(image, { name: layer, format: top.layer.format });
    return name;
  }

  /** Notes the files below the image that have persistent bitmaps, for `hasRewrittenBitmaps`. */
  async noteBitmaps({ path }: Image, lowers: readonly Lower[]): Promise<void> {
    const files = lowers.flatMap(({ layer, source }) =>
      layer.format === "qcow2" && readLayout(source.path)?.isWrittenAtOpen ? source.path : [],
    );
    await this.#notes.change((notes) => {
      delete notes.bitmapped?.[path];
      if (files.length === 0) return;
      notes.bitmapped = {
        ...notes.bitmapped,
        [path]: Object.fromEntries(files.map((file) => [file, identityOf(file)!])),
      };
    });
  }

  /** See `HostLayers.hasRewrittenBitmaps`. A file that was replaced or deleted does not count. */
  hasRewrittenBitmaps(image: string): boolean {
    const inodeOf = (identity: string | undefined): string | undefined => identity?.split(" ")[0];
    return Object.entries(this.#notes.now.bitmapped?.[image] ?? {}).some(([file, before]) => {
      const now = identityOf(file);
      return now !== before && inodeOf(now) === inodeOf(before);
    });
  }

  /**
   * Gives the image's header its old backing file again, if `takeOver` has changed it. Returns a line for the user;
   * undefined if there was nothing to do. If that file has other contents now, or is gone, the layer stays.
   * `isUnchecked`: its contents do not matter, because the layer is that same file.
   */
  async giveBack(image: Image, { isUnchecked = false } = {}): Promise<string | undefined> {
    const { path } = image;
    const before = this.#notes.now.headers[path];
    if (before === undefined) return undefined;
    const isThere = statSync(path, { throwIfNoEntry: false }) !== undefined;
    // The image was released while it was missing, so its header still names the layer.
    if (!isThere && this.#notes.now.released.includes(join(dirname(path), before.layer))) return undefined;
    let line: string | undefined;
    if (isThere && layerIn(readHead(path)) === before.layer) {
      try {
        await (isUnchecked ? this.#name(image, before) : this.#restore(image, before));
        line = `${path} names its backing file ${before.name} again`;
      } catch (error) {
        const reason = (error as { detail?: { reason?: string } }).detail?.reason ?? messageOf(error);
        line = `${path} still needs ${join(dirname(path), before.layer)} in place of ${before.name}: ${reason}`;
      }
    }
    await this.#notes.change(({ headers, bitmapped }) => {
      delete headers[path];
      delete bitmapped?.[path];
    });
    return line;
  }

  async #restore(
    image: Image,
    { name, format, layer }: { name: string; format: string; layer: string },
  ): Promise<void> {
    const path = name.startsWith("/") ? name : `${dirname(image.path)}/${name}`;
    const chain = readChain(image.path, { files: [{ path, format }], isComplete: false });
    const [top] = await this.layersFor(image.disk, chain);
    if (layerName(top!.layer) !== layer) throw new Error("the original backing file has changed");
    await this.#name(image, { name, format });
  }

  /** Changes the backing file in the image's header. QEMU does that while a guest has the image open. */
  async #name(image: Image, backing: { name: string; format: string }): Promise<void> {
    const { hypervisor, config, path } = image;
    const isDone = await hypervisor.manager?.overlays.nameBacking(config, { path, backing: backing.name });
    if (isDone !== true) await rebase(path, backing);
    await syncPath(path);
    const found = backingOf(path);
    if (found?.name === backing.name && found.format === backing.format) return;
    const reason = `QEMU has not written the name ${backing.name} into its header`;
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy: "shut the guest down, and try again" });
  }
}

/** Returns a new header that names `below` as the backing file; undefined if the file already names it. */
function headFor(path: string, below: string): Buffer | undefined {
  const head = readHead(path);
  if (layerIn(head) === below) return undefined;
  const changed = withLayerIn(head, below);
  if (changed !== undefined) return changed;
  const remedy = `${toType`qemu-img convert -O qcow2 ${path} FILE`} makes one file of it and its backing file`;
  throw new NodeError("FILE_UNUSABLE", {
    path,
    reason: "the image's header has no room for the new name of its backing file",
    remedy,
  });
}

/** `qemu-img` takes QEMU's lock on the image, so it fails if a guest has been started meanwhile. */
async function rebase(path: string, { name, format }: { name: string; format: string }): Promise<void> {
  try {
    await qemuImg(["rebase", "-u", "-f", "qcow2", "-F", format, "-b", name, path]);
  } catch (cause) {
    const { isMissing, message } = cause as ProgramFailed;
    const remedy = isMissing
      ? "install the package qemu-utils"
      : `${toType`qemu-img check ${path}`} says whether the image is intact`;
    const reason = `the name of its backing file cannot be changed: ${message.slice(0, 500)}`;
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy }, { cause });
  }
}
