/**
 * Makes disks from disk images. A disk holds the raw bytes that its guest sees, so an image in another format, such as
 * qcow2, is refused: the guest would overwrite the format, and its snapshots and backing images would be lost. Such an
 * image can be flattened into a raw disk that needs no other file and has no snapshots.
 */

import { stat, truncate } from "node:fs/promises";
import { toType } from "../../../../protocol/command-text.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import { type ImageFormat, imageFormatOf } from "../../../../storage/blocks/image-format.ts";
import { type Qcow2Image, readQcow2Header } from "../../../../storage/blocks/qcow2-header.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import { NodeError } from "../../../errors/errors.ts";
import { qemuImg } from "../../../system/run.ts";
import { formatSize } from "../../../system/sizes.ts";
import { copyToFile } from "../../attachment/copy-file.ts";

/** Enough to convert terabytes on a slow disk. */
const CONVERT_MS = 3 * 24 * 3_600_000;

/** An image that is not raw: its description for messages, and the size that its guest sees. */
type ForeignImage = { found: string; driver: string; sizeBytes?: number };

/** Throws VBD_FORMAT if the file is not a raw disk image, or must not be written to. `vbd`: the name for the remedy. */
export function refuseImage(path: string, vbd = "NAME"): void {
  const format = foreignFormatOf(path);
  if (format !== undefined) throw refusalOf(path, { format, vbd });
}

/**
 * Copies what a guest of `image` sees into a new raw file `target`, and fills it with zeroes up to `sizeBytes`. Throws
 * USAGE if the image is larger than `sizeBytes`. Throws VBD_FORMAT if the image is not raw and `flatten` is false or
 * fails; a part of `target` may then exist. Returns a description of a flattened image.
 */
export async function copyImage(
  image: string,
  target: string,
  { vbd = "NAME", flatten, sizeBytes }: { vbd?: string; flatten: boolean; sizeBytes?: number | undefined },
): Promise<string | undefined> {
  const format = foreignFormatOf(image);
  if (format?.kind === "packed" || (format?.kind === "flat" && !flatten))
    throw refusalOf(image, { format, vbd });
  const foreign = format?.kind === "flat" ? { ...format, found: format.name } : undefined;
  const imageBytes = foreign === undefined ? sizeOfPath(image) : await guestBytesOf(image, foreign);
  if (sizeBytes !== undefined && sizeBytes < imageBytes) {
    const reason = `${image} has ${formatSize(imageBytes)} (${imageBytes} bytes), and a disk of ${formatSize(sizeBytes)} is too small for it`;
    throw new NodeError("USAGE", { reason });
  }
  if (foreign === undefined) await copyToFile(image, target);
  else await flattenImage(image, target, { ...foreign, sizeBytes: imageBytes });
  if (sizeBytes !== undefined) await truncate(target, sizeBytes);
  return foreign && `${image}, ${foreign.found}`;
}

type ForeignFormat = ImageFormat & { sizeBytes?: number };

function foreignFormatOf(path: string): ForeignFormat | undefined {
  const qcow2 = readQcow2Header(path);
  if (qcow2 === undefined) return imageFormatOf(path);
  return { kind: "flat", driver: "qcow2", name: descriptionOf(qcow2), sizeBytes: qcow2.sizeBytes };
}

function refusalOf(path: string, { format, vbd }: { format: ForeignFormat; vbd: string }): NodeError {
  return new NodeError("VBD_FORMAT", { path, found: format.name, remedy: remedyFor(path, { format, vbd }) });
}

function remedyFor(path: string, { format, vbd }: { format: ForeignFormat; vbd: string }): string {
  switch (format.kind) {
    case "packed":
      return `unpack it first: ${toType`${format.command.split(" ")} ${path}`}`;
    case "flat":
      return `${toType`--disk ${vbd}=copy:${path} --flatten`} gives the guest a raw copy of its current contents, without its snapshots`;
    default:
      return `${toType`--disk ${vbd}=copy:${path}`} gives the guest a copy, which it may write to`;
  }
}

async function guestBytesOf(image: string, { sizeBytes, ...foreign }: ForeignImage): Promise<number> {
  if (sizeBytes !== undefined) return sizeBytes;
  const output = await readWithQemuImg(["info", "--output=json", ...sourceOf(image, foreign)], {
    image,
    ...foreign,
  });
  return (JSON.parse(output) as { "virtual-size": number })["virtual-size"];
}

async function flattenImage(image: string, target: string, foreign: ForeignImage): Promise<void> {
  // `-S 4k` turns zeroes into holes. If the image is based on other images (backing images), qemu-img finds and reads
  // them itself.
  const args = ["convert", "-O", "raw", "-S", "4k", ...sourceOf(image, foreign), target];
  await readWithQemuImg(args, { image, ...foreign });
  const { size } = await stat(target);
  const { found, sizeBytes } = foreign;
  if (size === sizeBytes) return;
  const why = `it has ${size} bytes when flattened, but its header says ${sizeBytes}`;
  throw new NodeError("VBD_FORMAT", { path: image, found, why });
}

/**
 * Returns qemu-img's arguments for the image. By default QEMU computes a VHD's size from its cylinder count, which is
 * too small for images of some programs.
 */
function sourceOf(image: string, { driver }: Pick<ForeignImage, "driver">): string[] {
  if (driver !== "vpc") return ["-f", driver, image];
  const filename = image.replaceAll(",", ",,");
  return ["--image-opts", `driver=vpc,force_size_calc=current_size,file.filename=${filename}`];
}

async function readWithQemuImg(
  args: readonly string[],
  { image, found }: { image: string; found: string },
): Promise<string> {
  try {
    return await qemuImg(args, CONVERT_MS);
  } catch (cause) {
    const why = messageOf(cause).slice(0, 500);
    throw new NodeError("VBD_FORMAT", { path: image, found, why }, { cause });
  }
}

function descriptionOf({ sizeBytes, backing, snapshots, isEncrypted, hasDataFile }: Qcow2Image): string {
  const parts = [
    `a qcow2 image of ${formatSize(sizeBytes)}`,
    ...(snapshots === 0 ? [] : [`with ${snapshots} ${snapshots === 1 ? "snapshot" : "snapshots"} in it`]),
    ...(backing === undefined ? [] : [`on top of ${backing}`]),
    ...(isEncrypted ? ["encrypted"] : []),
    ...(hasDataFile ? ["with its data in another file"] : []),
  ];
  return parts.join(", ");
}
