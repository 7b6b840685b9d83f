/** Makes and reads disk images on a libvirt host, with that host's `qemu-img`. */

import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { attributeAt, elementsAt, parseXml } from "../../../../node/hypervisors/libvirt/xml.ts";
import { IMAGES } from "../../../hosts/libvirt/install.ts";
import { bytesOf, type Contents, stampsOf, UNREADABLE } from "../contents.ts";
import type { Disk, Format, Model } from "./model.ts";
import type { Operator } from "./operator.ts";

export type Image = { path: string; format: Format };

/** 1 MiB. */
export const DISK_BLOCKS = 256;

export function newImage(model: Model, format: Format): Image {
  return { path: `${IMAGES}/image${model.nextNumber()}.${format}`, format };
}

/** Returns the blocks of a disk that is a quarter full. The first block is empty, so that the BIOS boots nothing. */
export function newStamps(model: Model, blocks: number = DISK_BLOCKS): Uint32Array {
  return Uint32Array.from({ length: blocks }, (_, block) =>
    block > 0 && block < blocks / 4 ? model.nextNumber() : 0,
  );
}

/** Makes a new file on the VM's host. */
export async function makeImage(
  { site, model }: Operator,
  format: Format,
  stamps: Uint32Array,
): Promise<Image> {
  const image = newImage(model, format);
  const flat = site.path(`flat${model.nextNumber()}`);
  writeFileSync(flat, bytesOf(stamps));
  await site.hosts.run(model.owner, "qemu-img", "convert", "-f", "raw", "-O", format, flat, image.path);
  rmSync(flat);
  return image;
}

export function formatOf(path: string): Format {
  return readFileSync(path).toString("latin1", 0, 4) === "QFI\xfb" ? "qcow2" : "raw";
}

/** Returns what a guest would read from a file with its backing files, or from an NBD address. */
export async function readImage(
  operator: Operator,
  host: string,
  { path, format }: Image,
): Promise<Uint32Array> {
  const { site, model } = operator;
  if (format === "raw" && path.startsWith("/")) return stampsOf(readFileSync(site.hosts.path(host, path)));
  const flat = site.path(`flat${model.nextNumber()}`);
  const { code, text } = await site.type(host, ["qemu-img", "convert", "-U", "-f", format, path, flat]);
  if (code !== 0) operator.note(`${host}: ${text}`);
  const stamps = code === 0 ? stampsOf(readFileSync(flat)) : Uint32Array.of(UNREADABLE);
  rmSync(flat, { force: true });
  return stamps;
}

export async function readImages(
  operator: Operator,
  host: string,
  images: readonly (Image & { name: string })[],
): Promise<Contents> {
  const contents = new Map<string, Uint32Array>();
  for (const image of images) contents.set(image.name, await readImage(operator, host, image));
  return contents;
}

/** Asks libvirt for the VM's disks; with `isInactive`, for those of its next boot. */
export async function listDisks({ site, model }: Operator, { isInactive = false } = {}): Promise<Disk[]> {
  const xml = parseXml(await site.libvirt(model.owner).xml(model.uuid, { isInactive }));
  return elementsAt(xml, "devices", "disk").map((disk) => {
    const alias = attributeAt(disk, "name", "alias");
    const isVirtio = attributeAt(disk, "bus", "target") === "virtio";
    return {
      name: attributeAt(disk, "dev", "target"),
      path: attributeAt(disk, "file", "source"),
      format: attributeAt(disk, "type", "driver") as Format,
      device: isVirtio ? `/machine/peripheral/${alias}/virtio-backend` : alias,
      hasBacking: elementsAt(disk, "backingStore", "source").length > 0,
    };
  });
}
