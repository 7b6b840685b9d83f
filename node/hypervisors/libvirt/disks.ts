/** Reads the disks in a libvirt VM's XML, and finds those that cannot move. */

import { toType } from "../../../protocol/command-text.ts";
import { badSpec } from "../errors.ts";
import type { FormatOptions } from "../qmp/libvirt-disks.ts";
import { isDrive } from "./drives.ts";
import { type Obstacle, TAKE_OUT } from "./obstacle.ts";
import { attributeAt, elementsAt, parseXml, textAt, type XmlElement } from "./xml.ts";

/** `name`: the device's name, such as `vda`. Sojourn uses the same name for the disk. */
export type XmlDisk = { name: string; path: string; isQcow2: boolean; element: XmlElement };

/** Removing `<encryption>` alone would leave the guest with ciphertext. */
export const DECRYPT =
  "shut the guest down, decrypt the disk into a new file with its passphrase (`qemu-img convert --object secret,… --image-opts`), and replace both the disk and its <encryption> with `virsh edit`. The guest can encrypt its data itself";

/** The elements that tie a disk to its host, each with its remedy. */
const FIXED_BY = {
  transient: `${TAKE_OUT}; the disk then keeps the guest's writes`,
  shareable: `if no other VM uses this disk, ${TAKE_OUT}`,
  mirror: "wait until libvirt's block job has ended; `virsh blockjob` shows it",
};

export function disksOf(domain: XmlElement): XmlDisk[] {
  return elementsAt(domain, "devices", "disk")
    .filter(isDisk)
    .map((element) => {
      const path = attributeAt(element, "file", "source") || attributeAt(element, "dev", "source");
      const isQcow2 = attributeAt(element, "type", "driver") === "qcow2";
      return { name: attributeAt(element, "dev", "target"), path, isQcow2, element };
    });
}

export function* diskObstacles(disk: XmlElement): Generator<Obstacle> {
  const { type, device = "disk" } = disk.attributes;
  const source = elementsAt(disk, "source")[0];
  if (device !== "disk")
    yield {
      element: disk,
      why: "the guest sends SCSI commands directly to a device of this host",
      remedy: "use `device='disk'`",
    };
  const format = attributeAt(disk, "type", "driver");
  for (const element of [...elementsAt(disk, "encryption"), ...elementsAt(disk, "source", "encryption")])
    yield { element, why: "a disk that libvirt decrypts cannot migrate yet", remedy: DECRYPT };
  yield* otherFilesOf(disk);
  const path = type === "file" ? source?.attributes.file : source?.attributes.dev;
  if (type === "volume") {
    const { pool = "", volume = "" } = source?.attributes ?? {};
    const remedy = `${toType`virsh pool-start ${pool}`} or ${toType`virsh pool-refresh ${pool}`} finds it, unless the pool is on a server`;
    yield { element: disk, why: `libvirt knows no file or device of the volume ${volume}`, remedy };
  }
  if ((type !== "file" && type !== "block") || path === undefined || elementsAt(disk, "source").length > 1) {
    const remedy = "name its file or its block device with `virsh edit`";
    yield { element: disk, why: `a disk of the type "${type}" cannot migrate yet`, remedy };
  }
  if (type === "block" && format === "qcow2") {
    const remedy = "shut the guest down, and `qemu-img convert -O qcow2` copies it to a file";
    yield { element: disk, why: "a qcow2 image on a device cannot grow during a migration", remedy };
  }
  if (format !== "raw" && format !== "qcow2") {
    const remedy = "shut the guest down, and `qemu-img convert -O qcow2` makes a qcow2 image of it";
    yield {
      element: disk,
      why: `the disk has the format ${format || "that libvirt guesses"}, and only raw and qcow2 can migrate`,
      remedy,
    };
  }
  for (const element of elementsAt(disk, "readonly")) {
    const remedy =
      "shut the guest down, convert the disk with `qemu-img convert -O raw`, and set the new file with `virsh edit`";
    yield { element, why: "a read-only disk can migrate only if it is a raw file", remedy };
  }
  for (const [name, remedy] of Object.entries(FIXED_BY)) {
    for (const element of elementsAt(disk, name))
      yield { element, why: `a disk with <${name}> cannot migrate yet`, remedy };
  }
}

function* otherFilesOf(disk: XmlElement): Generator<Obstacle> {
  const target = attributeAt(disk, "dev", "target");
  const pull = toType`virsh blockpull VM ${target} --wait`;
  for (
    let [element] = elementsAt(disk, "backingStore");
    element;
    [element] = elementsAt(element, "backingStore")
  ) {
    const { type = "file" } = element.attributes;
    const format = attributeAt(element, "type", "format") || "raw";
    if (type === "file" && (format === "raw" || format === "qcow2")) continue;
    yield {
      element,
      why: `its backing file has the type "${type}" and the format ${format}, and only raw and qcow2 files can migrate`,
      remedy: `${pull} makes it one file while the guest runs, and leaves the backing files as they are`,
    };
  }
  for (const element of elementsAt(disk, "source").flatMap(({ children }) => children)) {
    if (element.name === "seclabel") continue;
    const why =
      element.name === "dataStore" ? "the disk has its data in another file" : "Sojourn cannot move it yet";
    yield {
      element,
      why,
      remedy: "shut the guest down, and `qemu-img convert -O qcow2` makes one plain file of it",
    };
  }
}

/** Builds the setting `qcow2`: the names of the disks that are qcow2 images. */
export function qcow2Of(disks: readonly XmlDisk[]): { qcow2?: string[] } {
  const qcow2 = disks.filter(({ isQcow2 }) => isQcow2).map(({ name }) => name);
  return qcow2.length === 0 ? {} : { qcow2 };
}

/**
 * Throws HYPERVISOR_BAD_SPEC if the XML and the setting `qcow2` disagree about a disk's format: only the disks that the
 * setting names were checked as qcow2 images.
 */
export function refuseOtherFormats(disks: readonly XmlDisk[], qcow2: readonly string[] = []): void {
  const other = disks.find(({ name, isQcow2 }) => isQcow2 !== qcow2.includes(name));
  if (other !== undefined)
    throw badSpec("config", `the VM's XML gives the disk ${other.name} another format`);
}

/** Returns, by disk name, the qcow2 options that libvirt sets but QEMU does not report. */
export function formatOptionsIn(xml: string): FormatOptions {
  return new Map(
    disksOf(parseXml(xml)).map(({ name, element }) => {
      const { discard, discard_no_unref: keeps } = elementsAt(element, "driver")[0]?.attributes ?? {};
      // libvirt prints this size in bytes.
      const cacheBytes = Number(textAt(element, "driver", "metadata_cache", "max_size"));
      const options = {
        ...(discard !== undefined && { discard }),
        ...(keeps !== undefined && { "discard-no-unref": keeps === "on" }),
        ...(cacheBytes > 0 && { "cache-size": cacheBytes }),
      };
      return [name, options];
    }),
  );
}

function isDisk(disk: XmlElement): boolean {
  const { device = "disk" } = disk.attributes;
  return (device === "disk" || device === "lun") && !isDrive(disk);
}
