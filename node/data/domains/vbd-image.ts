/**
 * Makes disks from disk images. A disk holds the raw bytes that its guest sees, so an image in another format, such as
 * qcow2, is refused: the guest would overwrite the format, and its snapshots and backing images would be lost. Such an
 * image can be flattened into a raw disk that needs no other file and has no snapshots.
 */

import { execFile } from "node:child_process";
import { constants, copyFile, type FileHandle, open, stat, truncate } from "node:fs/promises";
import { promisify } from "node:util";
import { toType } from "../../../protocol/command-text.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { type ImageFormat, imageFormatOf } from "../../../storage/blocks/image-format.ts";
import { type Qcow2Image, readQcow2Header } from "../../../storage/blocks/qcow2-header.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { NodeError } from "../../errors/errors.ts";
import { formatSize } from "../../system/sizes.ts";
import { openCopy } from "../attachment/copy-attachment.ts";

/**
 * To skip the holes of an image, the file system is asked where they are, for `WINDOW_BYTES` of the image at a time.
 * The data between them is copied in pieces of `PIECE_BYTES`.
 */
const WINDOW_BYTES = 64 << 20;
const PIECE_BYTES = 1 << 20;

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
    const reason = `${image} has ${formatSize(imageBytes)} (${imageBytes} bytes), and a vbd of ${formatSize(sizeBytes)} would lose its end`;
    throw new NodeError("USAGE", { reason });
  }
  if (foreign === undefined) await copyRaw(image, target, imageBytes);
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
      return `${toType`--vbd ${vbd}=copy:${path} --flatten`} gives the guest a raw copy of its current contents, without its snapshots`;
    default:
      return `${toType`--vbd ${vbd}=copy:${path}`} gives the guest a copy, which it may write to`;
  }
}

/**
 * If the file system can, lets both files share the same blocks (a reflink). Otherwise copies the data, and leaves
 * holes where the image has holes or zeroes.
 */
async function copyRaw(image: string, target: string, sizeBytes: number): Promise<void> {
  if ((await stat(image)).isFile() && (await isCloned(image, target))) return;
  const store = openCopy({ path: image, sizeBytes }, { readOnly: true });
  const [from, to] = [await open(image), await open(target, "wx", 0o600)];
  try {
    await to.truncate(sizeBytes);
    const buffer = Buffer.allocUnsafeSlow(PIECE_BYTES);
    for await (const { offset, length } of dataOf(store)) {
      for (let at = offset; at < offset + length; ) {
        const { bytesRead } = await from.read(buffer, 0, Math.min(PIECE_BYTES, offset + length - at), at);
        if (bytesRead === 0) throw new Error(`${image} became shorter while it was copied`);
        const piece = buffer.subarray(0, bytesRead);
        if (!isZero(piece)) await writeAll(to, piece, at);
        at += bytesRead;
      }
    }
  } finally {
    await Promise.all([from.close(), to.close(), store.close()]);
  }
}

/** The parts of the image that are not holes, in order. */
async function* dataOf(store: BlockStore): AsyncGenerator<{ offset: number; length: number }> {
  for (let offset = 0; offset < store.sizeBytes; offset += WINDOW_BYTES) {
    const length = Math.min(WINDOW_BYTES, store.sizeBytes - offset);
    const extents = await store.extents(offset, length);
    if (extents === undefined) yield { offset, length };
    else yield* extents.filter(({ zero }) => !zero);
  }
}

async function writeAll(file: FileHandle, data: Uint8Array, offset: number): Promise<void> {
  for (let done = 0; done < data.length; ) {
    done += (await file.write(data, done, data.length - done, offset + done)).bytesWritten;
  }
}

/** False if the file system cannot share blocks between the two files; `target` then does not exist. */
async function isCloned(image: string, target: string): Promise<boolean> {
  try {
    await copyFile(image, target, constants.COPYFILE_FICLONE_FORCE | constants.COPYFILE_EXCL);
    return true;
  } catch (error) {
    if (errnoOf(error) === "EEXIST") throw error;
    return false;
  }
}

async function guestBytesOf(image: string, { sizeBytes, ...foreign }: ForeignImage): Promise<number> {
  if (sizeBytes !== undefined) return sizeBytes;
  const output = await qemuImg(["info", "--output=json", ...sourceOf(image, foreign)], { image, ...foreign });
  return (JSON.parse(output) as { "virtual-size": number })["virtual-size"];
}

async function flattenImage(image: string, target: string, foreign: ForeignImage): Promise<void> {
  // `-S 4k` turns zeroes into holes. If the image is based on other images (backing images), qemu-img finds and reads
  // them itself.
  const args = ["convert", "-O", "raw", "-S", "4k", ...sourceOf(image, foreign), target];
  await qemuImg(args, { image, ...foreign });
  const { size } = await stat(target);
  const { found, sizeBytes } = foreign;
  if (size === sizeBytes) return;
  const why = `it has ${size} bytes when flattened, and says ${sizeBytes}`;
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

async function qemuImg(
  args: readonly string[],
  { image, found }: { image: string; found: string },
): Promise<string> {
  try {
    return (await promisify(execFile)("qemu-img", [...args])).stdout;
  } catch (cause) {
    const { code, stderr = "" } = cause as { code?: unknown; stderr?: string };
    const why = code === "ENOENT" ? "qemu-img is not installed" : stderr.trim().slice(0, 500);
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
