/**
 * Chooses the files and volumes that hold the copies of arriving disks. A raw disk gets a volume if
 * the host's settings name a store for that; every other disk gets a file.
 */

import type { DomainDescription, VbdDescription } from "../../../../protocol/messages.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { RoomNeed } from "../../../ipc/data-side.ts";
import {
  type Copy,
  isInDataFolder,
  isOwnVolume,
  type Managed,
  storeOf,
  volumeNameOf,
} from "../disks/gate/own-copies.ts";
import { freePath } from "./kept-copies.ts";

type Host = { hypervisor: Managed; paths: Pick<HostPaths, "vbdFile" | "vbds"> };
type Domain = Pick<DomainDescription, "id" | "config">;

/** Returns where this host creates the file of an arriving disk. */
export function newFileOf({ hypervisor, paths }: Host, domain: Domain, vbd: string): string {
  const format = qcow2Names(domain).includes(vbd) ? "qcow2" : "raw";
  return hypervisor.manager?.arrivingFile(domain.id, vbd) ?? paths.vbdFile(domain.id, vbd, format);
}

/** Returns where this host has its copy of the disk, or would create it. `known`: the path in the disk's record. */
export async function placeOf(
  host: Host,
  domain: Domain,
  { name, sizeBytes, known }: VbdDescription & { known: string | undefined },
): Promise<string> {
  const { hypervisor } = host;
  if (known !== undefined) {
    // Do not reuse the path of a device that is gone: a file created in /dev would be stored in the host's memory.
    const isLostDevice = /^\/dev\/(?!shm\/)/.test(known) && !isPresent(known);
    if (!isLostDevice || storeOf([hypervisor], { domain: domain.id, name, path: known })) return known;
  }
  const usual = newFileOf(host, domain, name);
  // Take over no file without a record of it: another host may share the folder, or another VM may have the file.
  const file = isInDataFolder(host.paths, { domain: domain.id, path: usual }) ? usual : freePath(usual, 1);
  const store = hypervisor.volumes;
  if (store === undefined || qcow2Names(domain).includes(name) || isPresent(file)) return file;
  const { unitBytes, names, obstacle } = await store.state();
  if (obstacle !== undefined) return file;
  const volume = volumeNameOf({ domain: domain.id, name });
  // Use a file if the volume's size would be rounded up, which the guest would see. Also use one if the volume exists
  // already: it may hold a copy that was set aside.
  return sizeBytes % unitBytes === 0 && !names.includes(volume) ? store.pathOf(volume) : file;
}

/**
 * Throws DESTINATION_FULL if the volumes that are still to be created do not fit. `dataBytes`: the space that all disks
 * take at the source. Returns the most space that the other disks can take in files, and what the new volumes take.
 * Throws HYPERVISOR_PROCESS_FAILED if a volume exists but is inactive.
 */
export async function refuseFullStore(
  hypervisor: Managed,
  copies: readonly (Copy & { sizeBytes: number })[],
  { hostName, dataBytes }: { hostName: string; dataBytes: number },
): Promise<{ fileBytesMax: number; volumes?: RoomNeed }> {
  const store = hypervisor.volumes;
  const volumes = copies.filter((copy) => isOwnVolume([hypervisor], copy));
  if (store === undefined || volumes.length === 0) return { fileBytesMax: Infinity };
  const sizeOf = (some: typeof copies): number => some.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  let newBytes = 0;
  const absent = volumes.filter(({ path }) => !isPresent(path));
  for (const copy of absent) {
    await store.refuseInactive(volumeNameOf(copy));
    newBytes += await store.spaceFor(copy.sizeBytes);
  }
  const fileBytesMax = sizeOf(copies) - sizeOf(volumes);
  if (newBytes === 0) return { fileBytesMax };
  const { freeBytes: unusedBytes, isThin, unfinishedBytes } = await store.state();
  const freeBytes = absent.reduce(
    (sum, copy) => sum + (unfinishedBytes?.get(volumeNameOf(copy)) ?? 0),
    unusedBytes,
  );
  const neededBytes = isThin ? Math.min(newBytes, dataBytes) : newBytes;
  if (neededBytes > freeBytes)
    throw new NodeError("DESTINATION_FULL", {
      host: `${store.title} of ${hostName}`,
      neededBytes,
      freeBytes,
    });
  return { fileBytesMax, volumes: { pool: "space for volumes", bytes: neededBytes, spareBytes: freeBytes } };
}
