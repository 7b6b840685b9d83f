/**
 * Turns the XML of a domain into that of a throw-away guest: the same machine under another name, which has none of the files,
 * ports and networks of the domain. Only elements that are known to name none of those are kept.
 */

import { disksOf } from "./disks.ts";
import { withNvram } from "./firmware.ts";
import { attributeAt, elementsAt, escaped, parseXml, replaced, type XmlElement } from "./xml.ts";

export type TrialMachine = {
  uuid: string;
  name: string;
  /** The raw file in place of each disk, by the disk's name. */
  files: ReadonlyMap<string, string>;
  /** The file for the UEFI variables. If it is missing, libvirt makes it from the firmware's template. */
  nvram: string;
  /** The socket on which QEMU offers the first serial port. */
  serialPath: string;
  bridge?: string | undefined;
};

const KEPT = new Set(
  "memory currentMemory vcpu vcpus iothreads iothreadids os features cpu clock on_reboot pm".split(" "),
);
const KEPT_DEVICES = new Set("emulator controller input video rng watchdog memballoon panic hub".split(" "));

/** Returns why no second guest can boot from this XML; undefined if one can. */
export function trialObstacle(xml: string, bridge: string | undefined): string | undefined {
  const domain = parseXml(xml);
  const cards = elementsAt(domain, "devices", "interface");
  if (bridge !== undefined && cards.length === 0) return "it has no network card for the bridge";
  if (cards.some((card) => attributeAt(card, "bridge", "source") === bridge))
    return `the domain itself is on ${bridge}, and a second guest with its addresses would take its traffic`;
  return undefined;
}

/**
 * Returns the XML of the throw-away guest. `original` must have passed `readDomain`, which refuses firmware and kernels
 * that are arbitrary files of the host.
 */
export function trialXml(
  original: string,
  { uuid, name, files, nvram, serialPath, bridge }: TrialMachine,
): string {
  const xml = withNvram(original, nvram);
  const domain = parseXml(xml);
  const textOf = ({ start, end }: XmlElement): string => xml.slice(start, end);
  const partsOf = (element: XmlElement, ...names: string[]): string =>
    element.children.flatMap((child) => (names.includes(child.name) ? textOf(child) : [])).join("");
  const disks = disksOf(domain).flatMap(({ name: disk, element }) => {
    const file = files.get(disk);
    // Skip a disk that only the definition for the next start has: this host's copy does not include it.
    if (file === undefined) return [];
    const source = `<driver name='qemu' type='raw' discard='unmap'/><source file='${escaped(file)}'/>`;
    return `<disk type='file' device='disk'>${source}${partsOf(element, "target", "address", "boot", "serial", "wwn", "blockio")}</disk>`;
  });
  const cards = elementsAt(domain, "devices", "interface").map((card) => {
    const own = partsOf(card, "mac", "model", "address");
    if (bridge === undefined) return `<interface type='user'>${own}<link state='down'/></interface>`;
    return `<interface type='bridge'>${own}<source bridge='${escaped(bridge)}'/></interface>`;
  });
  const devices = [
    ...elementsAt(domain, "devices").flatMap(({ children }) =>
      children
        .filter((child) => KEPT_DEVICES.has(child.name) && elementsAt(child, "source").length === 0)
        .map(textOf),
    ),
    ...disks,
    ...cards,
    ...elementsAt(domain, "devices", "tpm").map(emptyTpm),
    `<serial type='unix'><source mode='bind' path='${escaped(serialPath)}'/></serial>`,
  ];
  const kept = domain.children.flatMap((child) => {
    if (!KEPT.has(child.name)) return [];
    // Remove `smbios`: libvirt refuses it without `sysinfo`, which is left out because it has the domain's UUID.
    const smbios = elementsAt(child, "smbios").map((element) => ({
      element: { ...element, start: element.start - child.start, end: element.end - child.start },
      by: "",
    }));
    return replaced(textOf(child), smbios);
  });
  const head = `<domain type='${escaped(domain.attributes.type ?? "")}'><name>${escaped(name)}</name><uuid>${uuid}</uuid>`;
  return [head, ...kept, "<devices>", ...devices, "</devices></domain>\n"].join("\n");
}

/** Returns the XML of a new, empty TPM like `tpm`. libvirt creates its state, and deletes it with the transient domain. */
function emptyTpm(tpm: XmlElement): string {
  const [model, version] = [
    tpm.attributes.model ?? "tpm-tis",
    attributeAt(tpm, "version", "backend") || "2.0",
  ];
  return `<tpm model='${escaped(model)}'><backend type='emulator' version='${escaped(version)}'/></tpm>`;
}
