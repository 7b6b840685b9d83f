/** Reads the disks in a libvirt domain's XML, and finds those that cannot move. */

import { toType } from "../../../../protocol/command-text.ts";
import { type Obstacle, TAKE_OUT } from "./obstacle.ts";
import { attributeAt, elementsAt, type XmlElement } from "./xml.ts";

/** `name`: the device's name, such as `vda`. Each disk becomes a vbd with this name. */
export type XmlDisk = { name: string; path: string; element: XmlElement };

export function disksOf(domain: XmlElement): XmlDisk[] {
  return elementsAt(domain, "devices", "disk")
    .filter(isDisk)
    .map((element) => {
      const path = attributeAt(element, "file", "source") || attributeAt(element, "dev", "source");
      return { name: attributeAt(element, "dev", "target"), path, element };
    });
}

export function* diskObstacles(disk: XmlElement): Generator<Obstacle> {
  const { type, device = "disk" } = disk.attributes;
  const target = attributeAt(disk, "dev", "target");
  const source = elementsAt(disk, "source")[0];
  if (device !== "disk")
    yield {
      element: disk,
      why: "the guest sends commands to a device of this host",
      remedy: "use `device='disk'`",
    };
  const format = attributeAt(disk, "type", "driver");
  if (elementsAt(disk, "backingStore", "source").length > 0)
    yield {
      element: elementsAt(disk, "backingStore")[0]!,
      why: "the disk is a snapshot above another file",
      remedy: `${toType`virsh blockcommit DOMAIN ${target} --active --pivot`} makes it one file, while the guest runs`,
    };
  const path = type === "file" ? source?.attributes.file : source?.attributes.dev;
  if ((type !== "file" && type !== "block") || path === undefined || elementsAt(disk, "source").length > 1) {
    const remedy = "name its file or its block device with `virsh edit`";
    yield { element: disk, why: `a disk of the type "${type}" does not move yet`, remedy };
  }
  if (format !== "raw") {
    const remedy = "shut the guest down, and `qemu-img convert -O raw` makes a raw file of it";
    yield {
      element: disk,
      why: `the disk has the format ${format || "that libvirt guesses"}, and only raw ones move yet`,
      remedy,
    };
  }
  const fixed = ["transient", "shareable", "readonly", "encryption", "mirror"];
  for (const element of disk.children.filter(({ name }) => fixed.includes(name)))
    yield { element, why: `a disk that is "${element.name}" does not move yet`, remedy: TAKE_OUT };
}

function isDisk({ attributes: { device = "disk" } }: XmlElement): boolean {
  return device === "disk" || device === "lun";
}
