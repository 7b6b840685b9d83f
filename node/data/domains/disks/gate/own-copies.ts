/** Tells by their paths which files and volumes Sojourn has created. It never deletes any other. */

import { lstatSync } from "node:fs";
import { basename, dirname, join, relative, sep } from "node:path";
import { quietly } from "../../../../../protocol/errors.ts";
import type { VbdRecord } from "../../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../../config/host-paths.ts";
import type { Hypervisor } from "../../../../hypervisors/hypervisor.ts";
import type { VolumeStore } from "../../../../hypervisors/volume-stores.ts";

export type Managed = Pick<Hypervisor, "manager" | "volumes">;
export type Copy = Pick<VbdRecord, "domain" | "name" | "path">;

/**
 * True for a file in one of the VM's folders in this host's data folder. No other host or program puts files there. A
 * disk that a user has replaced by a link lies wherever that leads.
 */
export function isInDataFolder(
  { vbds }: Pick<HostPaths, "vbds">,
  { domain, path }: Omit<Copy, "name">,
): boolean {
  if (!path.startsWith(vbds + sep) || !relative(vbds, path).split(sep).includes(domain)) return false;
  // A file that cannot be examined fails the caller's next step.
  return dirname(path) !== join(vbds, domain) || !quietly(() => lstatSync(path).isSymbolicLink());
}

/**
 * True if the disk's path is one that Sojourn chooses: in the VM's folder, or where a hypervisor wants arriving disks. A
 * file beside an older copy has a number after its name. Needs no record of the VM, which a first migration writes late.
 */
export function isOwnFile(
  {
    paths,
    hypervisors,
  }: { paths: Pick<HostPaths, "domainFolder">; hypervisors: ReadonlyMap<string, Managed> },
  copy: Copy,
): boolean {
  const { domain, path } = copy;
  if (dirname(path) === paths.domainFolder(domain)) return true;
  if (isOwnVolume(hypervisors.values(), copy)) return true;
  const plain = path.replace(/(\.\d+)?(\.aside-\d+-\d+)?$/, "");
  return [...hypervisors.values()].some(
    ({ manager }) => manager?.arrivingFile(domain, diskOf(copy)) === plain,
  );
}

/** True if the copy is a volume that Sojourn creates and deletes. */
export function isOwnVolume(hypervisors: Iterable<Managed>, copy: Copy): boolean {
  return storeOf(hypervisors, copy) !== undefined;
}

export function storeOf(hypervisors: Iterable<Managed>, copy: Copy): VolumeStore | undefined {
  const stores = [...hypervisors].map(({ volumes }) => volumes);
  return stores.find((store) => store?.pathOf(volumeNameOf(copy)) === copy.path);
}

export function volumeNameOf(copy: Omit<Copy, "path"> & { path?: string }): string {
  return `sojourn-${copy.domain}-${diskOf(copy)}`;
}

/**
 * Returns the disk's name at the time when its copy was created. A renamed disk keeps its file. A disk's next or former
 * file has a record of its own, whose name has a suffix: see `copies/other-forms.ts`.
 */
function diskOf({ domain, name, path = "" }: Omit<Copy, "path"> & { path?: string }): string {
  const present = name.replace(/~.*/, "");
  const [, named = ""] = basename(path).split(`sojourn-${domain}-`);
  return /^(?:xvd|[hsv]d)[a-z]+(?=$|\.img)/.exec(named)?.[0] ?? present;
}
