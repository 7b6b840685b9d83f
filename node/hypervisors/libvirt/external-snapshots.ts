/**
 * Explains why Sojourn cannot take over an external snapshot, such as that of a device. The guest writes to a new
 * overlay, and the file that Sojourn knows as its disk has become a backing file.
 */

import { dirname, resolve } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { readQcow2Header } from "../../../storage/blocks/qcow2-header.ts";
import { nodeOfPath } from "../../../storage/files/file-identity.ts";
import { HypervisorError } from "../errors.ts";
import type { RecordedMachine } from "../managed-machines.ts";
import { disksOf, type XmlDisk } from "./disks.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { parseXml, textAt } from "./xml.ts";

/** libvirt's limit for a backing chain. It also ends the search if images name each other in a loop. */
const CHAIN_LENGTH_MAX = 200;

/** Throws HYPERVISOR_IMMOVABLE if one of `vbds` is a backing file of the disk that `xml` names. */
export async function refuseExternalSnapshot(
  libvirt: Libvirt,
  xml: string,
  { name, vbds, isOff }: Pick<RecordedMachine, "name" | "vbds"> & { isOff: boolean },
): Promise<void> {
  const domain = parseXml(xml);
  const called = textAt(domain, "name");
  for (const disk of disksOf(domain)) {
    const path = vbds.find((vbd) => vbd.name === disk.name)?.path;
    if (path === undefined || path === disk.path || !liesAbove(disk, path)) continue;
    const reason = `its disk ${disk.name} has an external snapshot: the guest writes to ${disk.path}, not to ${path}`;
    const anew = `${toType`sojourn release ${name}`}, then ${toType`sojourn create ${name} --from-libvirt ${called}`}`;
    // A block commit writes to the backing file, which would corrupt other VMs that share it.
    const mayCommit = !isOff && !(await isBaseOfOthers(libvirt, textAt(domain, "uuid"), path));
    const commit = toType`virsh blockcommit ${called} ${disk.name} --active --base ${path} --pivot`;
    const remedy = mayCommit ? `${commit} ends the snapshot, and keeps the guest's writes` : anew;
    throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
  }
}

async function isBaseOfOthers(libvirt: Libvirt, own: string, path: string): Promise<boolean> {
  for (const { uuid } of await libvirt.domains()) {
    const xml = uuid === own ? undefined : await unlessRefused(libvirt.xml(uuid), "noDomain");
    const disks = xml === undefined ? [] : disksOf(parseXml(xml));
    if (disks.some((disk) => disk.path === path || liesAbove(disk, path))) return true;
  }
  return false;
}

/** True if `path` is among the disk's backing files. */
function liesAbove(disk: XmlDisk, path: string): boolean {
  let file = disk.path;
  try {
    for (let depth = 0; disk.isQcow2 && depth < CHAIN_LENGTH_MAX; depth++) {
      const backing = readQcow2Header(file)?.backing;
      if (backing === undefined) break;
      file = resolve(dirname(file), backing);
      if (nodeOfPath(file) === nodeOfPath(path)) return true;
    }
  } catch {
    // A chain ends at a file that is gone.
  }
  return false;
}
