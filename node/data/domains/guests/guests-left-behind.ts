/**
 * Detects a data folder that was moved or copied while its guests run. The guests look for their exports, and some for
 * their files, at the old path. After a copy they would even go on writing to the old folder.
 */

import { existsSync } from "node:fs";
import { dirname } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import { quietly } from "../../../../protocol/errors.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import { DomainFolder, isAlive } from "../../../hypervisors/domain-folder.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";

export type FolderWithGuests = {
  metadata: Pick<Metadata, "domains">;
  paths: Pick<HostPaths, "dataDir" | "runDir">;
  hypervisors: ReadonlyMap<string, Hypervisor>;
};

/**
 * Throws DATA_FOLDER_MOVED if running guests still use the old path of this data folder. Call this before any work on
 * VMs.
 */
export async function refuseGuestsLeftBehind({
  metadata,
  paths,
  hypervisors,
}: FolderWithGuests): Promise<void> {
  const names: string[] = [];
  let before = "";
  for (const { id, name, hypervisor } of await metadata.domains.list()) {
    const folder = folderOf(paths, id);
    const socketPath = (await folder?.domain())?.spec.vbds[0]?.socketPath;
    // Compare the folders by inode, not by path: a symbolic link at the old path is fine.
    if (folder === undefined || socketPath === undefined) continue;
    if (nodeOfPath(dirname(socketPath)) === nodeOfPath(paths.runDir)) continue;
    const process = await folder.process();
    const status = await hypervisors.get(hypervisor)?.status(id);
    const isThere = process === undefined ? status !== undefined && !isOff(status.state) : isAlive(process);
    if (!isThere) continue;
    names.push(name);
    before = dirname(dirname(socketPath));
  }
  if (names.length === 0) return;
  const now = paths.dataDir;
  const remedy = existsSync(before)
    ? `run ${toType`sojourn up --data-dir ${before}`}, stop these VMs there, and copy the folder again`
    : `run ${toType`ln -s ${now} ${before}`}, and start the daemon again; remove the link after these VMs have been stopped`;
  throw new NodeError("DATA_FOLDER_MOVED", { domains: names, before, now, remedy });
}

/** Returns the VM's folder. Undefined if its path is too long for sockets; starting the VM reports that. */
function folderOf({ runDir }: Pick<HostPaths, "runDir">, id: string): DomainFolder | undefined {
  return quietly(() => new DomainFolder({ runDir, id }));
}
