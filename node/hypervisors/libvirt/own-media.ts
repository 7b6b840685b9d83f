/**
 * Some media cannot travel: a drive of the host, a floppy, or an image that is no CD, such as a cloud-init seed with FAT.
 * Backups and replicas lack them. A VM that is restored on its own host has them again.
 */

import { stat } from "node:fs/promises";
import { join } from "node:path";
import { unlessMissing } from "../../../storage/files/missing.ts";
import { driveObstacles, fingerprintOf, isDrive } from "./drives.ts";
import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  treeOf,
  writeXml,
  type XmlElement,
  type XmlTree,
} from "./xml.ts";

/** Puts those media of `own`, which this host's libvirt has printed, into the machine's drives that are empty or missing. */
export async function withOwnMedia(xml: string, own: XmlElement, root = "/"): Promise<string> {
  const staying: XmlTree[] = [];
  for (const drive of elementsAt(own, "devices", "disk").filter(isDrive))
    if (await cannotTravel(drive, root)) staying.push(drive);
  if (staying.length === 0) return xml;
  return writeXml(changedAt(parseXml(xml), ["devices"], (devices) => staying.reduce(withDrive, devices)));
}

async function cannotTravel(drive: XmlElement, root: string): Promise<boolean> {
  if (!driveObstacles(drive).next().done) return true;
  const file = attributeAt(drive, "file", "source");
  if (file === "" || drive.attributes.device !== "cdrom") return false;
  const path = join(root, file);
  return (await stat(path).catch(unlessMissing)) !== undefined && (await fingerprintOf(path)) === undefined;
}

function withDrive(devices: XmlTree, drive: XmlTree): XmlTree {
  const nameOf = (disk: XmlTree): string => attributeAt(disk, "dev", "target");
  const present = elementsAt(devices, "disk").find((disk) => nameOf(disk) === nameOf(drive));
  if (present === undefined) return treeOf("devices", {}, [...devices.children, drive]);
  const isEmpty = isDrive(present) && attributeAt(present, "file", "source") === "";
  return isEmpty ? changedAt(devices, ["disk"], (disk) => (disk === present ? drive : disk)) : devices;
}
