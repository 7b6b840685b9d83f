/** Removes what this host keeps of a VM, except for files that Sojourn did not create. */

import { rm, rmdir } from "node:fs/promises";
import { dirname, join } from "node:path";
import { isMissing, namesIn, unlessMissing } from "../../../../storage/files/missing.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";
import { isOwnVolume, removeCopy } from "./arriving-places.ts";
import { removeUndoLogs, setAsideFolders } from "./undo-files.ts";

export type PurgeDeps = {
  metadata: Metadata;
  paths: HostPaths;
  hypervisors: ReadonlyMap<string, Pick<Hypervisor, "manager" | "volumes">>;
};

/** Throws DOMAIN_STATE if the VM has a guest, and HYPERVISOR_FAILED if libvirt does not answer. */
export async function refuseUnlessOff(hypervisor: Hypervisor, { id, name }: DomainRecord): Promise<void> {
  const { state, isSilent } = await hypervisor.status(id);
  if (isSilent && hypervisor.manager !== undefined)
    throw new NodeError("HYPERVISOR_FAILED", { reason: `${hypervisor.kind} does not answer` });
  if (!isOff(state)) throw new NodeError("DOMAIN_STATE", { domain: name, state, wanted: "shutoff" });
}

/**
 * True if Sojourn has created the disk's file or volume: in the VM's folder, or where a hypervisor wants arriving disks. A file
 * beside an older copy has a number after its name. Needs no record of the VM, which a first migration writes late.
 */
export function isOwnFile(
  { paths, hypervisors }: PurgeDeps,
  { domain, name: recorded, path }: Pick<VbdRecord, "domain" | "name" | "path">,
): boolean {
  // A disk's next or former file has a record of its own: see other-forms.ts.
  const name = recorded.replace(/~.*/, "");
  if (dirname(path) === paths.domainFolder(domain)) return true;
  if (isOwnVolume(hypervisors.values(), { domain, name, path })) return true;
  const plain = path.replace(/\.\d+$/, "");
  return [...hypervisors.values()].some(
    (hypervisor) => hypervisor.manager?.arrivingFile(domain, name) === plain,
  );
}

/**
 * Returns the files and devices that it did not delete: disks that the user provided, and files that were set aside
 * when another host had adopted the VM. The record is removed last, so an interrupted purge can be repeated. `spared`:
 * files that stay in any case.
 */
export async function removeDomain(
  deps: PurgeDeps,
  id: string,
  spared: readonly string[] = [],
): Promise<string[]> {
  const { metadata, paths } = deps;
  const folder = paths.domainFolder(id);
  const left: string[] = [];
  for (const { name, path, kept = [] } of await metadata.vbds.list(id)) {
    if (isOwnFile(deps, { domain: id, name, path }) && !spared.includes(path))
      await removeCopy(deps.hypervisors.values(), { domain: id, name, path });
    else if (!isMissing(path)) left.push(path);
    left.push(...kept.map((copy) => copy.path).filter((copy) => !isMissing(copy)));
    for (const log of [paths.dirtyLog(id, name), paths.presenceLog(id, name)]) await rm(log, { force: true });
  }
  const ofReplicas = [paths.acceptedSettings(id), paths.replicaChoices(id), paths.lacks(id)];
  for (const file of [paths.keptMemory(id), paths.guestFiles(id), ...ofReplicas])
    await rm(file, { force: true });
  await removeUndoLogs(paths, id);
  // Find the sum files by their names, because an earlier release removes a disk without them.
  for (const name of await namesIn(folder))
    if (name.endsWith(".sums")) await rm(join(folder, name), { force: true });
  for (const points of await setAsideFolders(paths, id)) await rm(points, { recursive: true, force: true });
  const aside = await namesIn(folder);
  if (aside.length === 0) await rmdir(folder).catch(unlessMissing);
  await metadata.domains.remove(id, { sync: true });
  return [...new Set([...left, ...aside.map((name) => join(folder, name))])];
}
