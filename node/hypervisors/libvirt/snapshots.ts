/**
 * libvirt's records of a VM's internal snapshots. The snapshots themselves are in the qcow2 images, and travel with
 * them. Each record contains the whole machine, which `virsh snapshot-revert` starts as root. It may come from another
 * host, so it is checked like the VM's own XML.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { badSpec, HypervisorError, immovable } from "../errors.ts";
import { type LibvirtConfig, parseLibvirtConfig, SNAPSHOTS_BYTES_MAX } from "./config.ts";
import type { XmlDisk } from "./disks.ts";
import { SNAPSHOT } from "./domain-rules.ts";
import { type LibvirtDomain, readDomain } from "./domain-xml.ts";
import { entryOfMedium } from "./drives.ts";
import { forOtherHosts } from "./host-parts.ts";
import { lacksCd, readableCd } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal } from "./libvirt-error.ts";
import { quoted } from "./obstacle.ts";
import {
  changedAt,
  elementsAt,
  parseXml,
  textAt,
  treeOf,
  writeXml,
  type XmlElement,
  type XmlTree,
} from "./xml.ts";
import { ruleObstacles } from "./xml-rules.ts";

const MACHINES = ["domain", "inactiveDomain"];

/**
 * Reads the VM's snapshots from libvirt, each after its parent. Throws HYPERVISOR_IMMOVABLE if one cannot move.
 */
export async function surveySnapshots(
  libvirt: Libvirt,
  { uuid, name, disks }: LibvirtDomain,
): Promise<Pick<LibvirtConfig, "snapshots">> {
  const [checkpoint] = await libvirt.checkpoints(uuid);
  if (checkpoint !== undefined) {
    // The plain command fails while the VM is off, and after a crash or a `blockcopy` has lost the checkpoint's bitmap.
    const remedy =
      `${toType`virsh checkpoint-delete ${name} ${checkpoint}`} removes one; if libvirt refuses that, ` +
      `${toType`virsh checkpoint-delete ${name} ${checkpoint} --metadata`} does; the next backup is then a full one`;
    throw immovable("its checkpoints for incremental backups cannot migrate", remedy);
  }
  const found = await readSnapshots(libvirt, { uuid, disks });
  for (const { snapshot, xml, why } of found)
    if (why !== undefined)
      throw immovable(`its snapshot ${snapshot} cannot move: ${why}`, forgetting(xml, name));
  const settings = settingsOf(found);
  if (settings !== undefined) return settings;
  const remedy = `${toType`virsh snapshot-delete ${name} SNAPSHOT`} removes one`;
  throw immovable(`libvirt's records of its ${found.length} snapshots are too large to migrate`, remedy);
}

/** Like `surveySnapshots`, but leaves out the records that cannot move. */
export async function movableSnapshots(
  libvirt: Libvirt,
  domain: Pick<LibvirtDomain, "uuid" | "disks">,
): Promise<Pick<LibvirtConfig, "snapshots">> {
  return settingsOf((await readSnapshots(libvirt, domain)).filter(({ why }) => why === undefined)) ?? {};
}

/** `why`: why the snapshot cannot move. */
type Found = { snapshot: string; xml: string; isCurrent: boolean; why: string | undefined };

async function readSnapshots(
  libvirt: Libvirt,
  { uuid, disks }: Pick<LibvirtDomain, "uuid" | "disks">,
): Promise<Found[]> {
  const names = await libvirt.snapshots(uuid);
  const current = names.length === 0 ? undefined : await libvirt.currentSnapshot(uuid);
  const found: Found[] = [];
  for (const snapshot of names) {
    const xml = await libvirt.snapshotXml(uuid, snapshot);
    found.push({ snapshot, xml, isCurrent: snapshot === current, why: await whyImmovable(xml, disks) });
  }
  return found;
}

/** Returns undefined if the records are too long. */
function settingsOf(found: readonly Found[]): Pick<LibvirtConfig, "snapshots"> | undefined {
  if (found.length === 0) return {};
  const snapshots = found.map(({ xml, isCurrent }) => ({ xml: forOtherHosts(xml), isCurrent }));
  return JSON.stringify(snapshots).length > SNAPSHOTS_BYTES_MAX ? undefined : { snapshots };
}

async function whyImmovable(xml: string, present: readonly XmlDisk[]): Promise<string | undefined> {
  const isVbd = (disk: XmlDisk): boolean =>
    present.some(
      ({ name, path, isQcow2 }) => name === disk.name && path === disk.path && isQcow2 === disk.isQcow2,
    );
  try {
    for (const { uuid, disks, media } of machinesIn(xml).map((machine) => readDomain(machine))) {
      if (!disks.every(isVbd)) return "the VM had other disks when the snapshot was taken";
      for (const medium of media)
        if ((await entryOfMedium(medium, readableCd(uuid, medium.path))) === undefined)
          return `its ${medium.isDisk ? "disk" : "CD"} ${medium.path} is gone`;
    }
    return undefined;
  } catch (error) {
    if (error instanceof HypervisorError && "reason" in error.detail) return error.detail.reason;
    throw error;
  }
}

/** Returns the XML of the machines in the VM's snapshots. Throws HYPERVISOR_IMMOVABLE, HYPERVISOR_BAD_SPEC. */
export function snapshotMachines(config: string): string[] {
  return (parseLibvirtConfig(config).snapshots ?? []).flatMap(({ xml }) => machinesIn(xml));
}

/** Says which CDs of the VM's snapshots this host lacks. `root`: the folder with the host's files. */
export async function snapshotLacks(config: string, root = "/"): Promise<string[]> {
  const { snapshots = [] } = parseLibvirtConfig(config);
  const lacks: string[] = [];
  for (const { xml } of snapshots) {
    for (const { path } of machinesIn(xml).flatMap((machine) => readDomain(machine).media)) {
      if (await lacksCd(config, path, root))
        lacks.push(
          `the CD ${path} of a snapshot (copy it to this path, or at the source ${forgetting(xml)})`,
        );
    }
  }
  return lacks;
}

/**
 * Defines the snapshots of an arrived VM in libvirt. `here` checks a machine's XML, and adapts it to this host. Returns
 * libvirt's reason for each snapshot that it refuses. A refusal does not throw: the VM must still run, and the snapshot
 * stays in the images.
 */
export async function giveSnapshots(
  libvirt: Libvirt,
  config: string,
  here: (machine: string) => string,
): Promise<string[]> {
  const { uuid, definition, snapshots = [] } = parseLibvirtConfig(config);
  const refusals: string[] = [];
  // A revert stores the definition under the name in the snapshot, which may be another VM's on this host.
  const named = (machine: string): XmlTree =>
    changedAt(parseXml(machine), ["name"], () => treeOf("name", {}, textAt(parseXml(definition), "name")));
  for (const { xml, isCurrent } of snapshots) {
    const { name, attributes, children } = readSnapshot(xml);
    const parts = children.map((child) =>
      MACHINES.includes(child.name) ? named(here(textOf(xml, child))) : child,
    );
    try {
      await libvirt.redefineSnapshot(uuid, writeXml(treeOf(name, attributes, parts)), { isCurrent });
    } catch (error) {
      // If libvirt does not answer, the caller tries again.
      if (!isRefusal(error)) throw error;
      refusals.push(`${textAt(parseXml(xml), "name")}: ${messageOf(error)}`);
    }
  }
  return refusals;
}

function forgetting(xml: string, domain = "VM"): string {
  const name = textAt(parseXml(xml), "name");
  return `${toType`virsh snapshot-delete ${domain} ${name} --metadata`} makes libvirt forget it, and changes no disk`;
}

function machinesIn(xml: string): string[] {
  const machines = readSnapshot(xml).children.filter(({ name }) => MACHINES.includes(name));
  return machines.map((machine) => textOf(xml, machine));
}

function textOf(xml: string, { start, end }: XmlElement): string {
  return xml.slice(start, end);
}

/** Checks a snapshot's XML, except the VM definitions in it. Throws HYPERVISOR_IMMOVABLE, HYPERVISOR_BAD_SPEC. */
function readSnapshot(xml: string): XmlElement {
  const snapshot = parseXml(xml);
  if (snapshot.name !== "domainsnapshot")
    throw badSpec("config", "the XML of its snapshot is not a valid snapshot");
  const parts = [
    ...elementsAt(snapshot, "memory"),
    ...elementsAt(snapshot, "disks").flatMap((disks) => disks.children),
  ];
  const isInside = ({ attributes: { snapshot: kind = "", file }, children }: XmlElement): boolean =>
    ["internal", "no"].includes(kind) && file === undefined && children.length === 0;
  if (!parts.every(isInside)) throw immovable("it is an external snapshot", forgetting(xml));
  for (const { element, why } of ruleObstacles(snapshot, SNAPSHOT))
    throw immovable(`it has \`${quoted(element)}\`: ${why}`, forgetting(xml));
  return snapshot;
}
