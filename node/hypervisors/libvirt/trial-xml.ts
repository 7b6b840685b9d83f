/**
 * Builds the XML for a test boot: the same machine under another name, without the VM's files, ports and networks. An
 * element is kept only if it is known not to refer to any of these.
 */

import { disksOf } from "./disks.ts";
import { withNvram } from "./firmware.ts";
import { attributeAt, changedAt, elementsAt, parseXml, treeOf, writeXml, type XmlTree } from "./xml.ts";

export type TrialMachine = {
  uuid: string;
  name: string;
  /** The raw file in place of each disk, by the disk's name. */
  files: ReadonlyMap<string, string>;
  /** The disks whose file is a qcow2 overlay instead. */
  overlays?: readonly string[];
  /** The file for the UEFI variables. If it is missing, libvirt makes it from the firmware's template. */
  nvram: string;
  /** The socket on which QEMU offers the first serial port. */
  serialPath: string;
  bridge?: string | undefined;
};

const KEPT =
  "memory currentMemory maxMemory vcpu vcpus iothreads iothreadids os features cpu clock on_reboot pm".split(
    " ",
  );
const KEPT_DEVICES = "emulator controller input video rng watchdog memballoon panic hub memory iommu".split(
  " ",
);

/** Returns why no second guest can boot from this XML; undefined if one can. */
export function trialObstacle(xml: string, bridge: string | undefined): string | undefined {
  const domain = parseXml(xml);
  const cards = elementsAt(domain, "devices", "interface");
  if (bridge !== undefined && cards.length === 0) return "it has no network card for the bridge";
  if (cards.some((card) => attributeAt(card, "bridge", "source") === bridge))
    return `the VM itself is on ${bridge}, and a second guest with its addresses would take its traffic`;
  return undefined;
}

/**
 * Returns the XML of the test-boot guest. `original` must come from `forThisHost`, which checks it and chooses the
 * emulator.
 */
export function trialXml(
  original: string,
  { uuid, name, files, overlays = [], nvram, serialPath, bridge }: TrialMachine,
): string {
  const domain = parseXml(withNvram(original, nvram));
  const partsOf = ({ children }: XmlTree, ...names: string[]): XmlTree[] =>
    children.filter((child) => names.includes(child.name));
  const disks = disksOf(domain).flatMap(({ name: disk, element }) => {
    const file = files.get(disk);
    // Skip a disk that only the definition for the next start has: this host's replica does not include it.
    if (file === undefined) return [];
    return treeOf("disk", { type: "file", device: "disk" }, [
      treeOf("driver", { name: "qemu", type: overlays.includes(disk) ? "qcow2" : "raw", discard: "unmap" }),
      treeOf("source", { file }),
      ...partsOf(element, "target", "address", "boot", "serial", "wwn", "blockio"),
    ]);
  });
  const cards = elementsAt(domain, "devices", "interface").map((card) => {
    const own = partsOf(card, "mac", "model", "address");
    if (bridge === undefined)
      return treeOf("interface", { type: "user" }, [...own, treeOf("link", { state: "down" })]);
    return treeOf("interface", { type: "bridge" }, [...own, treeOf("source", { bridge })]);
  });
  const devices = [
    ...elementsAt(domain, "devices").flatMap((all) => partsOf(all, ...KEPT_DEVICES)),
    ...disks,
    ...cards,
    ...elementsAt(domain, "devices", "tpm").map(emptyTpm),
    treeOf("serial", { type: "unix" }, [treeOf("source", { mode: "bind", path: serialPath })]),
  ];
  const trial = treeOf("domain", { type: domain.attributes.type ?? "" }, [
    treeOf("name", {}, name),
    treeOf("uuid", {}, uuid),
    // libvirt makes up a new generation ID, because the guest boots from an earlier state.
    ...partsOf(domain, "genid").map(() => treeOf("genid")),
    ...partsOf(domain, ...KEPT),
    treeOf("devices", {}, devices),
  ]);
  // Remove `smbios`: libvirt refuses it without `sysinfo`, which is left out because it has the VM's UUID.
  return writeXml(changedAt(trial, ["os", "smbios"], () => []));
}

/** Returns a new, empty TPM like `tpm`. libvirt creates its state, and deletes it with the transient VM. */
function emptyTpm(tpm: XmlTree): XmlTree {
  const version = attributeAt(tpm, "version", "backend") || "2.0";
  const backend = treeOf("backend", { type: "emulator", version });
  return treeOf("tpm", { model: tpm.attributes.model ?? "tpm-tis" }, [backend]);
}

type Named = { name: string; uuid: string };

/** Returns libvirt's name for a test boot's guest. */
export function trialNameOf({ name, uuid }: Named): string {
  return `${name}-${uuid.slice(0, 8)}`;
}

export function isTrialGuest({ name, uuid }: Named): boolean {
  return name.endsWith(trialNameOf({ name: "", uuid }));
}
