/**
 * Disks that are qcow2 images. Sojourn treats the image's file as the disk, not the virtual disk that the guest sees,
 * so snapshots travel inside it. The disk's recorded size is the length to which the file may grow
 * (storage/blocks/qcow2-file-store.ts).
 */

import { statSync } from "node:fs";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { toType } from "../../../../protocol/command-text.ts";
import { diskLayersOf, layerName } from "../../../../protocol/layers.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { readQcow2Header } from "../../../../storage/blocks/qcow2-header.ts";
import {
  openingRanges,
  otherFileOf,
  readLayout,
  roomOf,
  shorten,
} from "../../../../storage/blocks/qcow2-layout.ts";
import { findOpenElsewhere } from "../../../../storage/files/file-identity.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { CopyFile } from "../../attachment/copy-attachment.ts";
import type { WriteWitness } from "../../attachment/write-witness.ts";
import type { Gate, StoredDisk } from "./gate/gate.ts";

/**
 * Marks the VM's qcow2 images among `vbds`, and names their layers, so that `openCopy` can open them. Do not store the
 * result as records.
 */
export function withFormats<Vbd extends { name: string }>(
  domain: { config: string },
  vbds: readonly Vbd[],
): (Vbd & { isQcow2?: true; layer?: string })[] {
  const names = qcow2Names(domain);
  return vbds.map((vbd) => {
    const [layer] = diskLayersOf(domain, vbd.name);
    return names.includes(vbd.name)
      ? { ...vbd, isQcow2: true, ...(layer && { layer: layerName(layer) }) }
      : vbd;
  });
}

/**
 * Returns the recorded disk size that this image needs now: at least `sizeBytes`, its present one. Throws FILE_UNUSABLE
 * if the file is no qcow2 image that can move. `layer`: the backing file that it may name.
 */
export function qcow2SizeOf(path: string, sizeBytes = 0, layer?: string): number {
  refuseOtherFile(path, layer);
  return overlaySizeOf(path, sizeBytes);
}

/** Like `qcow2SizeOf`, for an image whose backing file is about to become a layer. */
export function overlaySizeOf(path: string, sizeBytes = 0): number {
  const image = readQcow2Header(path);
  const roomBytes = roomOf(path, sizeBytes);
  const refuse = (reason: string, remedy: string): never => {
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
  };
  if (image === undefined || roomBytes === undefined)
    return refuse("it is not a qcow2 image", `${toType`qemu-img info ${path}`} says what it is`);
  const convert = `${toType`qemu-img convert -O qcow2 ${path} FILE`} copies it to a file`;
  if (!statSync(path).isFile())
    refuse("it is a qcow2 image on a block device, where it cannot grow", convert);
  if (image.isEncrypted)
    refuse("it is an encrypted qcow2 image", "encrypt the disk within the guest instead");
  if (image.hasDataFile) refuse("this qcow2 image needs its external data file", convert);
  return roomBytes;
}

/**
 * Throws FILE_UNUSABLE if the image names another file than its `layer`. That file would not migrate, and on another host
 * its name could mean any file.
 */
export function refuseOtherFile(path: string, layer?: string): void {
  const other = otherFileOf(path, layer);
  const image = other && readQcow2Header(path);
  if (image === undefined) return;
  if (other === "backing file" && layer !== undefined) {
    const reason = `its backing file is ${image.backing} now, and no longer ${layer}`;
    const remedy = "if you have changed that, `sojourn release` and `sojourn create` register the VM again";
    throw new NodeError("FILE_UNUSABLE", { path, reason, remedy });
  }
  const remedy =
    other === "backing file"
      ? `${toType`qemu-img rebase -f qcow2 -b ${""} ${path}`} makes it one file, while its guest is off`
      : `${toType`qemu-img convert -O qcow2 ${path} FILE`} makes one file of both, while its guest is off`;
  throw new NodeError("FILE_UNUSABLE", { path, reason: `this qcow2 image needs its ${other}`, remedy });
}

/**
 * Per disk: the blocks that QEMU reads when it opens the image, that is, its header and main tables. With `isExact`,
 * for an image that QEMU has closed, returns every block if QEMU reads more than that (see `isWrittenAtOpen`).
 */
export function openingBlocks(files: readonly CopyFile[], { isExact }: { isExact: boolean }): BlockBitmap[] {
  return files.map(({ path, sizeBytes, isQcow2 }) => {
    const blocks = new BlockBitmap(blockCountOf(sizeBytes));
    const layout = isQcow2 ? readLayout(path) : undefined;
    if (layout === undefined) return blocks;
    if (isExact && layout.isWrittenAtOpen) return BlockBitmap.full(blocks.blockCount);
    for (const { offset, length } of openingRanges(layout)) {
      const first = Math.floor(offset / BLOCK_SIZE_BYTES);
      const end = Math.min(blockCountOf(offset + length), blocks.blockCount);
      if (end > first) blocks.addRange(first, end - first);
    }
    return blocks;
  });
}

/**
 * Truncates closed qcow2 images to their real lengths, after a migration has extended them to their recorded sizes.
 * `witnesses`: those of the attachment that had the files open.
 */
export async function shortenClosed(
  gate: Gate,
  files: readonly (CopyFile & StoredDisk)[],
  witnesses: readonly WriteWitness[] = [],
): Promise<void> {
  for (const [vbd, file] of files.entries()) {
    const { path, sizeBytes, isQcow2 } = file;
    if (!isQcow2 || statSync(path, { throwIfNoEntry: false })?.size !== sizeBytes) continue;
    // Skip a file that another process has open: libvirt may have started the VM meanwhile.
    if ((await findOpenElsewhere(path)).length > 0) continue;
    const cut = (link: string): Promise<void> => {
      const change = async (): Promise<void> => shorten(link, sizeBytes);
      return witnesses[vbd]?.around(change) ?? change();
    };
    await gate
      .writing(file, ({ link }) => cut(link), { isRoutine: true })
      // An image that the gate refuses keeps its length, which does no harm.
      .catch((error: unknown) => {
        if (!(error instanceof NodeError)) throw error;
      });
  }
}
