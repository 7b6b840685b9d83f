/**
 * Decides whether a libvirt VM can leave this host. `doctor`, `plan` and `migrate` all call `examineDomain`,
 * so they give the same answer. Nothing here changes a VM or a file.
 */

import { existsSync, statSync } from "node:fs";
import { toType } from "../../../protocol/command-text.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { readQcow2Header } from "../../../storage/blocks/qcow2-header.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { readChain } from "../backing-chain.ts";
import { immovable } from "../errors.ts";
import { type DomainSpec, hasEnded } from "../hypervisor.ts";
import type { LibvirtConfig } from "./config.ts";
import { DECRYPT, type XmlDisk } from "./disks.ts";
import { askStatus } from "./domain-state.ts";
import { type LibvirtDomain, readDomain } from "./domain-xml.ts";
import { entryOfMedium, removal } from "./drives.ts";
import { refuseExternalSnapshot } from "./external-snapshots.ts";
import { listedChains, readableCd } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { immovable as immovableAt } from "./obstacle.ts";
import { runningXml } from "./running-cpu.ts";
import { snapshotMachines, surveySnapshots } from "./snapshots.ts";

/** The VM as Sojourn knows it, and its state. */
export type Registered = Pick<DomainSpec, "name" | "vbds"> & { isOff: boolean };

/** `xml` and `now` describe the running machine, `definition` and `next` the machine at the next start. */
export type MovableDomain = Pick<LibvirtConfig, "xml" | "definition" | "snapshots" | "media"> & {
  now: LibvirtDomain;
  next: LibvirtDomain;
};

const SECTOR_BYTES = 512;
const RESTART = "shut the guest down, and start it again";

/**
 * Throws HYPERVISOR_IMMOVABLE for the first reason why the VM cannot move, and LibvirtError. `registered` is missing for
 * a VM that Sojourn has not taken over.
 */
export async function examineDomain(
  libvirt: Libvirt,
  uuid: string,
  registered?: Registered,
): Promise<MovableDomain> {
  const isOff = registered?.isOff ?? hasEnded(await askStatus(libvirt, uuid));
  const definition = await libvirt.xml(uuid, { isInactive: true, withSecrets: true });
  const xml = isOff ? definition : await runningXml(libvirt, uuid, { withSecrets: true });
  if (registered !== undefined) await refuseExternalSnapshot(libvirt, xml, registered);
  const [now, next] = [readDomain(xml), readDomain(definition)];
  if (registered !== undefined) refuseOtherDisks(registered, now);
  refusePendingChanges(now, next);
  // A registered VM may lack a disk: `restore` then still needs its settings.
  for (const disk of now.disks)
    if (registered === undefined || existsSync(disk.path)) refuseImage(now.name, disk);
  // The layer store checks the files below the disks of a registered VM.
  const overlays = registered === undefined ? now.disks.filter(({ isQcow2 }) => isQcow2) : [];
  const listed = overlays.length === 0 ? undefined : listedChains(await libvirt.xml(uuid));
  for (const { name, path } of overlays) readChain(path, listed?.get(name));
  if (await libvirt.hasManagedSave(uuid)) {
    const remedy = `${toType`virsh start ${now.name}`} resumes the saved state, ${toType`virsh managedsave-remove ${now.name}`} discards it`;
    throw immovable("libvirt has saved its memory to a file, which cannot migrate", remedy);
  }
  const snapshots = await surveySnapshots(libvirt, now);
  const earlier = snapshotMachines(JSON.stringify({ uuid, ...snapshots })).map(readDomain);
  const media = await fingerprintsOf([now, next, ...earlier]);
  return { xml, definition, now, next, ...snapshots, ...(media && { media }) };
}

/** True if `examineDomain` has failed because this user may not read a file of the VM. */
export function isForbidden(error: unknown): boolean {
  return error instanceof Error && (errnoOf(error) === "EACCES" || isForbidden(error.cause));
}

/** Checks the disk's file. Reads its header, because the XML of a stopped VM omits some details. */
export function refuseImage(domain: string, { path, isQcow2, element }: XmlDisk): void {
  const refuse = (why: string, remedy: string): never => {
    throw immovableAt({ element, why, remedy });
  };
  const facts = statSync(path, { throwIfNoEntry: false });
  if (!facts?.isFile() && !facts?.isBlockDevice())
    refuse(`there is no file or device ${path}`, `set another path with ${toType`virsh edit ${domain}`}`);
  if (!isQcow2) {
    const sizeBytes = sizeOfPath(path);
    const wholeBytes = Math.max(BLOCK_SIZE_BYTES, Math.ceil(sizeBytes / SECTOR_BYTES) * SECTOR_BYTES);
    if (sizeBytes === wholeBytes) return;
    const remedy = `shut the guest down, and ${toType`truncate -s ${wholeBytes} ${path}`} rounds its size up`;
    refuse(
      `${path} has ${sizeBytes} bytes, which is less than 4 KiB or not a whole number of sectors`,
      remedy,
    );
  }
  const image = readQcow2Header(path);
  const convert = `shut the guest down, and ${toType`qemu-img convert -O qcow2 ${path} FILE`} makes one plain file of it`;
  if (image === undefined)
    refuse(`${path} is not a qcow2 image`, `${toType`qemu-img info ${path}`} says what it is`);
  if (image?.isEncrypted) refuse(`${path} is encrypted`, DECRYPT);
  if (image?.hasDataFile) refuse(`${path} has its data in another file`, convert);
}

export async function fingerprintsOf(machines: readonly LibvirtDomain[]): Promise<LibvirtConfig["media"]> {
  const found: Record<string, string> = {};
  for (const { name, uuid, media } of machines) {
    for (const medium of media) {
      const { path } = medium;
      const fingerprint = found[path] ?? (await entryOfMedium(medium, readableCd(uuid, path)));
      if (fingerprint === undefined)
        throw immovable(`${path} in its drive is gone, or is not the image of a CD`, removal(name, medium));
      found[path] = fingerprint;
    }
  }
  return Object.keys(found).length === 0 ? undefined : found;
}

function refuseOtherDisks(
  { name, vbds }: Pick<DomainSpec, "name" | "vbds">,
  { name: libvirtName, disks }: LibvirtDomain,
): void {
  if (areSame(vbds, disks)) return;
  const remedy = `${toType`sojourn release ${name}`}, then ${toType`sojourn create ${name} --from-libvirt ${libvirtName}`}`;
  throw immovable(`its disks in libvirt have changed: ${listOf(disks)}`, remedy);
}

/** Only one set of disks and UEFI variables travels, so the next start must use the same files. */
function refusePendingChanges(now: LibvirtDomain, next: LibvirtDomain): void {
  if (!areSame(now.disks, next.disks)) {
    const reason = `its disks are ${listOf(now.disks)} now, and ${listOf(next.disks)} from its next start on`;
    throw immovable(reason, RESTART);
  }
  const [nvram, other] = new Set([now, next].flatMap(({ firmware }) => firmware.nvram?.path ?? []));
  if (other !== undefined)
    throw immovable(
      `its UEFI variables are in ${nvram} now, and in ${other} from its next start on`,
      RESTART,
    );
}

function areSame(
  vbds: readonly { name: string; path?: string; isQcow2?: boolean }[],
  disks: readonly XmlDisk[],
): boolean {
  return (
    vbds.length === disks.length &&
    vbds.every(({ name, path, isQcow2 = false }) =>
      disks.some((disk) => disk.name === name && disk.path === path && disk.isQcow2 === isQcow2),
    )
  );
}

function listOf(disks: readonly XmlDisk[]): string {
  return disks.map(({ name, path }) => `${name} (${path})`).join(", ") || "none";
}
