/** Removes what this host keeps of a VM, except for files that Sojourn did not create. */

import { rm, rmdir } from "node:fs/promises";
import { join } from "node:path";
import { isMissing, namesIn, unlessMissing } from "../../../../storage/files/missing.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";
import type { WithGate } from "../disks/gate/gate.ts";
import { removeSetAside, removeUndoLogs, setAsideFolders } from "./undo-files.ts";

export type PurgeDeps = WithGate & { metadata: Metadata; paths: HostPaths };

/** Throws DOMAIN_STATE if the VM has a guest, and HYPERVISOR_FAILED if libvirt does not answer. */
export async function refuseUnlessOff(hypervisor: Hypervisor, { id, name }: DomainRecord): Promise<void> {
  const { state, isSilent } = await hypervisor.status(id);
  if (isSilent && hypervisor.manager !== undefined)
    throw new NodeError("HYPERVISOR_FAILED", { reason: `${hypervisor.kind} does not answer` });
  if (!isOff(state)) throw new NodeError("DOMAIN_STATE", { domain: name, state, wanted: "shutoff" });
}

/**
 * Returns the files and devices that it did not delete: disks that the user provided, disks that the gate keeps, and files that were set aside
 * when another host had adopted the VM. The record is removed last, so an interrupted purge can be repeated. `spared`:
 * files that stay in any case.
 */
export async function removeDomain(
  deps: PurgeDeps,
  id: string,
  spared: readonly string[] = [],
): Promise<string[]> {
  const { metadata, paths } = deps;
  const { gate } = deps.domains.vbds;
  const folder = paths.domainFolder(id);
  const left: string[] = [];
  const disks = (await metadata.domains.get(id))?.vbds ?? [];
  for (const vbd of await metadata.vbds.list(id)) {
    const { name, path, kept = [] } = vbd;
    const isLeftOver = !disks.some((disk) => disk.name === name);
    if (spared.includes(path) || !(await gate.remove(vbd, { isLeftOver }))) left.push(path);
    left.push(...kept.map((copy) => copy.path).filter((copy) => !isMissing(copy)));
    for (const log of [paths.dirtyLog(id, name), paths.presenceLog(id, name)]) await rm(log, { force: true });
  }
  const ofReplicas = [
    paths.acceptedSettings(id),
    paths.replicaChoices(id),
    paths.lacks(id),
    paths.newerCopies(id),
  ];
  for (const file of [paths.keptMemory(id), paths.guestFiles(id), ...ofReplicas])
    await rm(file, { force: true });
  await removeUndoLogs(paths, id);
  // Find the sum files by their names, because an earlier release removes a disk without them.
  for (const name of await namesIn(folder))
    if (name.endsWith(".sums")) await rm(join(folder, name), { force: true });
  for (const points of await setAsideFolders(paths, id)) await removeSetAside(gate, id, points);
  const aside = await namesIn(folder);
  if (aside.length === 0) await rmdir(folder).catch(unlessMissing);
  await metadata.domains.remove(id, { sync: true });
  await gate.forgetDomain(id);
  return [...new Set([...left, ...aside.map((name) => join(folder, name))])];
}
