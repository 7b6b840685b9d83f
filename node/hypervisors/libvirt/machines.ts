/**
 * Reads a libvirt VM's disks and settings for recovery points, backups and exports. Unlike a migration (movable.ts),
 * these operations also work if a part of the VM cannot migrate.
 */

import { toType } from "../../../protocol/command-text.ts";
import { diskLayersOf, layersOf, withLayers } from "../../../protocol/layers.ts";
import {
  unsavedDisks,
  unsavedParts,
  withUnsavedDisks,
  withUnsavedParts,
} from "../../../protocol/unsaved-disks.ts";
import { readChain } from "../backing-chain.ts";
import { HypervisorError } from "../errors.ts";
import type { ManagedDisk, ManagedMachines, RecordedMachine } from "../managed-machines.ts";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { diskObstacles, disksOf, qcow2Of, type XmlDisk } from "./disks.ts";
import { obstaclesOf, readDomain } from "./domain-xml.ts";
import { entryOfMedium, mediaOf } from "./drives.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import { refuseExternalSnapshot } from "./external-snapshots.ts";
import { firmwareOf } from "./firmware.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { forOtherHosts } from "./host-parts.ts";
import { countOf, immovableParts, partsLacking, withoutParts } from "./immovable-parts.ts";
import { watchEdits } from "./late-changes.ts";
import { listedChains, readableCd } from "./layers.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { fingerprintsOf, refuseImage } from "./movable.ts";
import { immovable } from "./obstacle.ts";
import { movableSnapshots, snapshotMachines } from "./snapshots.ts";
import { changedAt, elementsAt, parseXml, replaced, textAt, treeOf, writeXml, type XmlTree } from "./xml.ts";

export type MachinesDeps = {
  libvirt: Libvirt;
  states: FirmwareStates;
  stays: EarlierStays;
  /** The folder under which the host's paths are looked up; `/` except in tests. */
  root?: string;
  /** False while libvirt's definition of this UUID may be an outdated one, or that of another VM. */
  isSettled(id: string, uuid: string): Promise<boolean>;
};

export class LibvirtMachines implements ManagedMachines {
  readonly #deps: MachinesDeps;

  constructor(deps: MachinesDeps) {
    this.#deps = deps;
  }

  async disksOf(vm: RecordedMachine): Promise<ManagedDisk[] | undefined> {
    const { libvirt, isSettled } = this.#deps;
    const { uuid } = parseLibvirtConfig(vm.config);
    const xml = (await isSettled(vm.id, uuid))
      ? await unlessRefused(libvirt.xml(uuid), "noDomain")
      : undefined;
    if (xml === undefined) return undefined;
    const chains = listedChains(xml);
    return disksOf(parseXml(xml)).map((disk) => {
      const { name, path, isQcow2 } = disk;
      const { files, isComplete } = chains.get(name)!;
      const depth = isComplete ? files.length : undefined;
      const backing = files.map((file) => file.path);
      return { name, path, isQcow2, backing, depth, check: () => this.#check(vm, xml, disk) };
    });
  }

  async #check(vm: RecordedMachine, xml: string, disk: XmlDisk): Promise<void> {
    const domain = parseXml(xml);
    refuseBlockJob(domain, disk);
    try {
      refuseUnsavable(xml, disk);
    } catch (error) {
      // Check for an external snapshot first: its error has a better remedy than copying the whole disk.
      if (vm.vbds.some(({ name }) => name === disk.name))
        await refuseExternalSnapshot(this.#deps.libvirt, xml, { ...vm, isOff: !isRunning(domain) });
      throw error;
    }
  }

  async settingsToSave(vm: RecordedMachine): Promise<string> {
    const { libvirt, states } = this.#deps;
    const last = parseLibvirtConfig(vm.config);
    const { uuid } = last;
    const live = parseXml(await libvirt.xml(uuid));
    const next = await libvirt.xml(uuid, { isInactive: true, withSecrets: true });
    const now = isRunning(live) ? await libvirt.xml(uuid, { isMigratable: true, withSecrets: true }) : next;
    const machines = [parseXml(now), parseXml(next)] as const;
    const isRecorded = ({ name, path, isQcow2 }: XmlDisk): boolean =>
      vm.vbds.some((vbd) => vbd.name === name && vbd.path === path && (vbd.isQcow2 ?? false) === isQcow2);
    const disks = disksOf(machines[0]).filter(isRecorded);
    if (disks.length < vm.vbds.length) {
      const reason = "its disks have just been changed in libvirt";
      throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy: "try again" });
    }
    for (const disk of disksOf(live).filter(isRecorded)) refuseBlockJob(live, disk);
    await this.#deps.stays.remember(uuid, vm, next);
    const xml = await this.#movable(now, last.xml, disks);
    const definition = withNameOf(xml, await this.#movable(next, last.definition, disks));
    const snapshots = await movableSnapshots(libvirt, { uuid, disks });
    const earlier = snapshotMachines(JSON.stringify({ uuid, ...snapshots }));
    const media = await fingerprintsOf([xml, definition, ...earlier].map(readDomain));
    // The guest may need its newest TPM state to unlock the disks.
    const state = await states.read(uuid, machines.map(firmwareOf)).catch((error: unknown) => {
      if (!(error instanceof HypervisorError)) throw error;
      return last.state;
    });
    const config: LibvirtConfig = {
      uuid,
      xml,
      definition,
      autostart: await libvirt.hasAutostart(uuid),
      ...qcow2Of(disks),
      ...snapshots,
      ...(state && { state }),
      ...(media && { media }),
    };
    const names = machines.flatMap(disksOf).map(({ name }) => name);
    const unsaved = names.filter((name) => disks.every((disk) => disk.name !== name));
    const parts = partsLacking(parseXml(definition), parseXml(forOtherHosts(next, this.#deps.root)));
    return withUnsavedDisks(withUnsavedParts(JSON.stringify(config), parts), unsaved);
  }

  /**
   * Returns the XML `present` without its parts that cannot move. Returns `last` instead if that has such a part in a form
   * that can, or if the machine cannot do without it. Sets the disks to `disks`.
   */
  async #movable(present: string, last: string, disks: readonly XmlDisk[]): Promise<string> {
    const whole = parseXml(await withoutLostCds(withDisks(forOtherHosts(present, this.#deps.root), disks)));
    const parts = immovableParts(whole);
    const rest = withoutParts(whole, parts);
    const isLastBetter =
      parts.some(({ element }) => disksOf(whole).some((disk) => disk.element === element)) ||
      (last !== "" && parts.some((part) => countOf(parseXml(last), part) > countOf(rest, part))) ||
      !obstaclesOf(parseXml(writeXml(rest))).next().done;
    if (!isLastBetter) return writeXml(rest);
    // A VM that is being registered has no last XML. This throws its obstacle.
    if (last === "") readDomain(present);
    return withoutLostCds(withDisks(last, disks));
  }

  watchEdits(config: string, edited: (error: Error) => void): () => void {
    return watchEdits(config, edited, this.#deps.root);
  }

  withPresentDisks(earlier: string, present: string): string {
    const { xml, definition, media } = parseLibvirtConfig(earlier);
    const { snapshots: _snapshots, media: _media, ...now } = parseLibvirtConfig(present);
    const disks = disksOf(parseXml(now.xml));
    const config = { ...now, xml: withDisks(xml, disks), definition: withDisks(definition, disks), media };
    const cds = layersOf({ config: earlier }).filter((layer) => "file" in layer);
    const layered = withLayers(JSON.stringify(config), [...diskLayersOf({ config: present }), ...cds]);
    const noted = withUnsavedParts(layered, unsavedParts({ config: present }));
    return withUnsavedDisks(noted, unsavedDisks({ config: present }));
  }
}

/** Throws HYPERVISOR_IMMOVABLE unless Sojourn can read this disk of the machine, with its backing files. */
export function refuseUnsavable(xml: string, disk: XmlDisk): void {
  for (const obstacle of diskObstacles(disk.element)) throw immovable(obstacle);
  refuseImage(textAt(parseXml(xml), "name"), disk);
  if (disk.isQcow2) readChain(disk.path, listedChains(xml).get(disk.name));
}

function isRunning(domain: XmlTree): boolean {
  return domain.attributes.id !== undefined;
}

/** Throws during a block copy or commit, which may switch the guest to another file at any moment. */
function refuseBlockJob(domain: XmlTree, { name, element }: XmlDisk): void {
  if (elementsAt(element, "mirror").length === 0) return;
  const reason = `a block job of libvirt copies its disk ${name}`;
  const remedy = `wait until it finishes; ${toType`virsh blockjob ${textAt(domain, "name")} ${name} --pivot`} ends a job that is ready`;
  throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
}

/** Returns the machine with exactly these disks. A disk that it has already keeps its other settings. */
function withDisks(xml: string, disks: readonly XmlDisk[]): string {
  const domain = parseXml(xml);
  const had = disksOf(domain);
  const kept = changedAt(domain, ["devices", "disk"], (element) => {
    const name = had.find((each) => each.element === element)?.name;
    if (name === undefined) return element;
    return disks.filter((disk) => disk.name === name).map((disk) => withFileOf(disk, element));
  });
  // An address or a boot order could collide with those of this machine's devices. libvirt chooses the address.
  const added = disks
    .filter(({ name }) => had.every((each) => each.name !== name))
    .map((disk) => {
      const parts = disk.element.children.filter(({ name }) => PORTABLE_PARTS.includes(name));
      return withFileOf(disk, treeOf("disk", { device: "disk" }, parts));
    });
  return writeXml(
    changedAt(kept, ["devices"], ({ children }) => treeOf("devices", {}, [...children, ...added])),
  );
}

/** The elements of a disk by which the guest recognises it. */
const PORTABLE_PARTS = ["target", "serial", "wwn", "blockio", "readonly"];

/** Returns the element with the disk's path and format. */
function withFileOf({ path, isQcow2 }: XmlDisk, element: XmlTree): XmlTree {
  const { attributes = { name: "qemu" } } = elementsAt(element, "driver")[0] ?? {};
  const others = element.children.filter(({ name }) => !["driver", "source", "backingStore"].includes(name));
  const driver = treeOf("driver", { ...attributes, type: isQcow2 ? "qcow2" : "raw" });
  // Each host sets the type and the path of its own copy.
  return treeOf("disk", { ...element.attributes, type: "file" }, [
    driver,
    treeOf("source", { file: path }),
    ...others,
  ]);
}

/** Ejects CDs whose image files are missing, and removes read-only disks whose files are missing. */
async function withoutLostCds(xml: string): Promise<string> {
  const domain = parseXml(xml);
  const lost = [];
  for (const medium of mediaOf(domain)) {
    if (await entryOfMedium(medium, readableCd(textAt(domain, "uuid"), medium.path))) continue;
    const disk = elementsAt(domain, "devices", "disk").find(({ children }) =>
      children.includes(medium.element),
    )!;
    lost.push({ element: medium.isDisk ? disk : medium.element, by: "" });
  }
  return replaced(xml, lost);
}

/** Give the running and the stored XML one name: they can differ after a rename, and other hosts refuse that. */
function withNameOf(named: string, xml: string): string {
  return writeXml(changedAt(parseXml(xml), ["name"], () => elementsAt(parseXml(named), "name")));
}
