/** Moves the files of disks that no VM uses any more to a folder that Sojourn leaves alone. */

import { link, mkdir } from "node:fs/promises";
import { dirname, join } from "node:path";
import { domainNameOrId } from "../../../../protocol/names.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";

const FOLDER = "released";

/**
 * Returns where the disk's file will be when it is released. A file that Sojourn created is moved out of the VM's
 * folder: if the VM later comes back from another host, it gets new files with the same names there.
 */
export function releasedPlace(
  { path, name }: VbdRecord,
  { paths, record }: { paths: Pick<HostPaths, "vbds" | "domainFolder">; record: DomainRecord },
): string {
  if (dirname(path) !== paths.domainFolder(record.id)) return path;
  const folder = `${domainNameOrId(record.id, record.name)}-${record.id.slice(0, 8)}`;
  const ending = qcow2Names(record).includes(name) ? ".qcow2" : ".raw";
  return freePlace(join(paths.vbds, FOLDER, folder, name), ending, path);
}

/** Returns the first of `wanted.raw`, `wanted-2.raw` and so on that is free, or is the same file as `from`. */
export function freePlace(wanted: string, ending: string, from: string): string {
  let place = `${wanted}${ending}`;
  for (let number = 2; isOther(place, from); number++) place = `${wanted}-${number}${ending}`;
  return place;
}

function isOther(place: string, from: string): boolean {
  return isPresent(place) && nodeOfPath(place) !== nodeOfPath(from);
}

/**
 * Hard-links the file to `to`. The caller removes the old name only after it has recorded the new one, so that an
 * interruption cannot lose the file.
 */
export async function nameAlso(from: string, to: string): Promise<void> {
  const node = nodeOfPath(from);
  if (from === to || (node !== undefined && node === nodeOfPath(to))) return;
  await mkdir(dirname(to), { recursive: true, mode: 0o700 });
  await link(from, to);
}
