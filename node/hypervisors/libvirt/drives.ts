/**
 * The CD drives of a libvirt VM. A drive's image travels as a layer (layers.ts), unless the next host has the same
 * image at the same path. A peer could name any file of this host as the image. So the peer must also send the file's
 * fingerprint, and only CD images have one.
 *
 * A raw file that is a read-only disk counts as a drive too, because VMs may share it. It always travels as a layer.
 */

import { createHash } from "node:crypto";
import { open, stat } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import { unlessMissing } from "../../../storage/files/missing.ts";
import type { Obstacle } from "./obstacle.ts";
import { attributeAt, elementsAt, type XmlElement, type XmlTree } from "./xml.ts";

/** An image in a drive. `drive`: the device's name, such as `sda`. */
export type Medium = { drive: string; path: string; isDisk: boolean; element: XmlElement };

/** The placeholder for a read-only disk's fingerprint in the setting `media`. It matches no file on any host. */
const READ_ONLY_DISK = "read-only disk";

/** An image's fingerprint covers this many bytes from its beginning, and as many from its end. */
const SAMPLE_BYTES = 1 << 20;
/** An ISO 9660 or UDF image has one of these strings at the offset `at`. */
const SIGNATURE = { at: 0x8001, words: ["CD001", "BEA01"] };

export function isDrive(disk: XmlTree): boolean {
  const { device } = disk.attributes;
  return device === "cdrom" || device === "floppy" || isReadOnlyFile(disk);
}

function isReadOnlyFile(disk: XmlTree): boolean {
  const { device = "disk" } = disk.attributes;
  const hasPath = attributeAt(disk, "file", "source").startsWith("/");
  return device === "disk" && elementsAt(disk, "readonly").length > 0 && isRawFile(disk) && hasPath;
}

function isRawFile(disk: XmlTree): boolean {
  return (
    disk.attributes.type === "file" &&
    attributeAt(disk, "type", "driver") === "raw" &&
    elementsAt(disk, "backingStore", "source").length === 0
  );
}

export function mediaOf(domain: XmlElement): Medium[] {
  return elementsAt(domain, "devices", "disk")
    .filter(isDrive)
    .flatMap((disk) => {
      const drive = attributeAt(disk, "dev", "target");
      const sources = elementsAt(disk, "source").filter(({ attributes }) => attributes.file);
      return sources.map((element) => ({
        drive,
        path: element.attributes.file!,
        isDisk: isReadOnlyFile(disk),
        element,
      }));
    });
}

export function* driveObstacles(disk: XmlElement): Generator<Obstacle> {
  const { device } = disk.attributes;
  const isImage = device !== "floppy" && isRawFile(disk);
  for (const element of elementsAt(disk, "source")) {
    const isEmpty = !["file", "dev", "dir", "name", "volume"].some((key) => element.attributes[key]);
    if (isEmpty && element.children.length === 0) continue;
    const remedy = ejection("VM", attributeAt(disk, "dev", "target"));
    // This daemon and libvirt would each read a relative path from their own working folder.
    if (!isImage || !element.attributes.file?.startsWith("/"))
      yield { element, why: `a ${device} of this host is in the drive`, remedy };
  }
}

/** Says how to empty the drive, now and for the VM's next start. */
function ejection(domain: string, drive: string): string {
  return `${toType`virsh change-media ${domain} ${drive} --eject`} takes it out, and with \`--config\` for the next start`;
}

/** Says how to take the CD or the read-only disk away from the VM. */
export function removal(domain: string, { drive, isDisk }: Medium): string {
  if (!isDisk) return ejection(domain, drive);
  return `${toType`virsh detach-disk ${domain} ${drive} --persistent`} takes it out`;
}

/** Returns the medium's entry in the setting `media`; undefined if the file at `path` cannot be this medium. */
export async function entryOfMedium({ isDisk }: Medium, path: string): Promise<string | undefined> {
  if (!isDisk) return fingerprintOf(path);
  return (await stat(path).catch(unlessMissing))?.isFile() ? READ_ONLY_DISK : undefined;
}

/** Returns the fingerprint of a CD image; undefined if there is no such file, or if it is not a CD image. */
export async function fingerprintOf(path: string): Promise<string | undefined> {
  const facts = await stat(path).catch(unlessMissing);
  if (!facts?.isFile()) return undefined;
  const file = await open(path, "r");
  try {
    const length = Math.min(SAMPLE_BYTES, facts.size);
    const [head, tail] = [Buffer.alloc(length), Buffer.alloc(length)];
    await file.read(head, 0, length, 0);
    if (!SIGNATURE.words.includes(head.toString("latin1", SIGNATURE.at, SIGNATURE.at + 5))) return undefined;
    await file.read(tail, 0, length, facts.size - length);
    return createHash("sha256").update(`${facts.size}`).update(head).update(tail).digest("hex");
  } finally {
    await file.close();
  }
}
