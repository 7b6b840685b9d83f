/** Makes the disks of a new VM, each as requested: a new file, an existing file or device, or a copy of an image. */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { truncate } from "node:fs/promises";
import { isAbsolute } from "node:path";
import { VBD_SIZE_BYTES_MAX } from "../../../../protocol/limits.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { FileBlockStore } from "../../../../storage/blocks/file-block-store.ts";
import { readQcow2Header } from "../../../../storage/blocks/qcow2-header.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { sizeOfPath } from "../../../../storage/files/path-size.ts";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { refuseFleeting } from "../../../config/typed-paths.ts";
import type { VbdRequest } from "../../../contract/api.ts";
import { usage } from "../../../errors/errors.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import { formatSize } from "../../../system/sizes.ts";
import { isVbdName } from "../copies/copies.ts";
import { overlaySizeOf, qcow2SizeOf } from "../disks/qcow2-vbds.ts";
import { identified } from "../disks/vbd-identity.ts";
import { hasWholeSectors, refuseOddSize, wholeBlocks } from "../disks/vbd-size.ts";
import { refuseOpenElsewhere } from "../disks/vbd-users.ts";
import type { NewOverlay } from "../layers/host-layers.ts";
import { copyImage, refuseImage } from "./vbd-image.ts";

export type NewVbdDeps = {
  domain: string;
  paths: HostPaths;
  /** True if the VM runs already and has its disks open. */
  mayBeOpen: boolean;
  /** True if another program, such as libvirt, has said which disks are raw. Their contents do not matter then. */
  knowsFormats?: boolean;
  /** The disks whose existing files are used as qcow2 images: see `qcow2Among`. */
  qcow2?: readonly string[];
  /** The new disks whose backing files become layers. */
  overlays?: readonly NewOverlay[];
  /** Tells the user how the result differs from the request. */
  note?(text: string): void;
};

/**
 * Returns the names of the requested disks that are existing qcow2 images, if the VM can have such disks. Call this before
 * anything else opens the requested files: it throws FILE_UNUSABLE for a pipe, which would block the whole process.
 */
export async function qcow2Among(
  requests: readonly VbdRequest[],
  { hypervisor, config }: { hypervisor: Hypervisor; config: string },
): Promise<string[]> {
  for (const file of requests.flatMap(({ path, image }) => path ?? image ?? [])) {
    if (!isAbsolute(file)) throw usage(`${file} has to be an absolute path`);
    await refuseFleeting(file);
  }
  if (!hypervisor.takesQcow2(config)) return [];
  // For a libvirt domain, take the disks' formats from its settings, not from the files' headers.
  if (hypervisor.manager !== undefined) return [...qcow2Names({ config })];
  const isQcow2 = (path = ""): boolean => existsSync(path) && readQcow2Header(path) !== undefined;
  return requests.filter(({ path }) => isQcow2(path)).map(({ name }) => name);
}

/** Returns the requested disks that `qcow2` names, with their files. */
export function imagesAmong(
  requests: readonly VbdRequest[],
  qcow2: readonly string[],
): { name: string; path: string }[] {
  return requests.flatMap(({ name, path }) =>
    qcow2.includes(name) && path !== undefined ? { name, path } : [],
  );
}

/**
 * Makes the disks and returns their records. Throws USAGE, VBD_BUSY, VBD_FORMAT, FILE_UNUSABLE; some of the new files
 * may then exist.
 */
export async function newVbds(requests: readonly VbdRequest[], deps: NewVbdDeps): Promise<VbdRecord[]> {
  const vbds: VbdRecord[] = [];
  for (const request of requests) {
    const vbd = await newVbd(request, deps);
    const twin = vbds.find(({ path }) => nodeOfPath(path) === nodeOfPath(vbd.path));
    if (twin !== undefined) throw usage(`disks ${twin.name} and ${vbd.name} would both be ${vbd.path}`);
    vbds.push(vbd);
  }
  return vbds;
}

async function newVbd(
  { name, sizeBytes: wantedBytes, path, image, flatten = false }: VbdRequest,
  { domain, paths, mayBeOpen, knowsFormats, qcow2 = [], overlays = [], note }: NewVbdDeps,
): Promise<VbdRecord> {
  if (!isVbdName(name)) {
    throw usage(`"${name}" cannot be a disk's name: use at most 64 letters, digits, ".", "_" and "-"`);
  }
  const file = path ?? paths.vbdFile(domain, name);
  let origin: string | undefined;
  if (path !== undefined) {
    if (!existsSync(path)) throw usage(`there is no ${path}`);
    if (!mayBeOpen) await refuseOpenElsewhere(path, { isNew: true });
    const sizeOf = overlays.some(({ image }) => image.disk === name) ? overlaySizeOf : qcow2SizeOf;
    if (qcow2.includes(name)) return recordOf({ domain, name, path, sizeBytes: sizeOf(path) });
    if (!knowsFormats) refuseImage(path, name);
    refuseOddSize(path);
  } else if (image !== undefined) {
    if (!existsSync(image)) throw usage(`there is no ${image}`);
    const asked = { vbd: name, flatten, sizeBytes: wantedBytes && wholeBlocks(wantedBytes) };
    origin = await copyImage(image, file, asked);
  } else {
    if (!wantedBytes) throw usage(`disk ${name} needs a size, a path or an image`);
    if (wantedBytes < BLOCK_SIZE_BYTES)
      throw usage(`disk ${name} would have only ${wantedBytes} bytes: add a unit, such as MiB or GiB`);
    await FileBlockStore.create(file, { sizeBytes: wholeBlocks(wantedBytes) }).close();
  }
  let sizeBytes = sizeOfPath(file);
  const askedBytes = wantedBytes ?? sizeBytes;
  // Enlarge the file only if its last sector is incomplete. An image of whole sectors must keep its size, because its
  // partition table names the last sector.
  if (path === undefined && !hasWholeSectors(sizeBytes)) {
    sizeBytes = wholeBlocks(sizeBytes);
    await truncate(file, sizeBytes);
  }
  if (sizeBytes < BLOCK_SIZE_BYTES) throw usage(`${image} has ${sizeBytes} bytes, too few for a disk`);
  if (sizeBytes !== askedBytes)
    note?.(
      `disk ${name} has ${sizeBytes} bytes, not ${askedBytes}: its size is rounded to whole blocks of 4KiB`,
    );
  return recordOf({ domain, name, path: file, sizeBytes, ...(origin && { origin }) });
}

function recordOf(vbd: Omit<VbdRecord, "exportToken">): Promise<VbdRecord> {
  const { path, sizeBytes } = vbd;
  if (sizeBytes > VBD_SIZE_BYTES_MAX) {
    throw usage(`${path} has ${formatSize(sizeBytes)}: a disk has at most ${formatSize(VBD_SIZE_BYTES_MAX)}`);
  }
  return identified({ ...vbd, exportToken: randomBytes(16).toString("hex") });
}
