/** Reads the firmware and the TPM in a libvirt VM's XML, and finds those that cannot move. */

import { dirname, normalize } from "node:path";
import { type Obstacle, TAKE_OUT } from "./obstacle.ts";
import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  textAt,
  treeOf,
  writeXml,
  type XmlElement,
} from "./xml.ts";

/** Where libvirt keeps the UEFI variables of its VMs. */
export const NVRAM_FOLDER = "/var/lib/libvirt/qemu/nvram";

/** The folder for UEFI variables of VMs that have `<varstore>` in place of `<nvram>`. */
const VARSTORE_FOLDER = "/var/lib/libvirt/qemu/varstore";

/** True if libvirt has chosen the folder of these UEFI variables, and not a user. */
export function isInLibvirtsFolder(path: string): boolean {
  return [NVRAM_FOLDER, VARSTORE_FOLDER].includes(dirname(path));
}

export type Firmware = {
  /** The firmware's file. Empty for QEMU's own BIOS, and while libvirt has not chosen a file. */
  loader: string;
  /** The file from which libvirt makes the UEFI variables of a VM that has none; may be empty. */
  template: string;
  /** True if libvirt chooses among the host's UEFI firmwares. */
  isChosen: boolean;
  /** The file with the VM's UEFI variables, if it has them. */
  nvram: { path: string; format: string } | undefined;
  /** `secret`: the UUID of libvirt's secret that encrypts the TPM's state; may be empty. */
  tpm: { version: string; secret: string } | undefined;
};

/** Packages install firmware below these folders. A VM may name files there, because none of them is secret. */
const PACKAGED = ["/usr/share/", "/usr/lib/", "/usr/local/share/"];

export function firmwareOf(domain: XmlElement): Firmware {
  const [loader] = elementsAt(domain, "os", "loader");
  const isChosen = attributeAt(domain, "firmware", "os") === "efi";
  const isFlash = isChosen || loader?.attributes.type === "pflash";
  const nvram = {
    path: textAt(domain, "os", "nvram") || `${NVRAM_FOLDER}/${textAt(domain, "name")}_VARS.fd`,
    format: attributeAt(domain, "format", "os", "nvram") || "raw",
  };
  const [varstore] = elementsAt(domain, "os", "varstore");
  const stored = varstore && {
    path: varstore.attributes.path ?? `${VARSTORE_FOLDER}/${textAt(domain, "name")}.json`,
    format: "json",
  };
  const [backend] = elementsAt(domain, "devices", "tpm", "backend");
  return {
    loader: textAt(domain, "os", "loader"),
    template: attributeAt(domain, "template", "os", varstore ? "varstore" : "nvram"),
    isChosen,
    nvram: stored ?? (isFlash && loader?.attributes.stateless !== "yes" ? nvram : undefined),
    tpm: backend && {
      version: backend.attributes.version ?? "2.0",
      secret: attributeAt(backend, "secret", "encryption"),
    },
  };
}

/** Returns the XML with another file for the UEFI variables. */
export function withNvram(xml: string, path: string): string {
  const domain = parseXml(xml);
  if (elementsAt(domain, "os", "varstore").length > 0)
    return writeXml(
      changedAt(domain, ["os", "varstore"], ({ name, attributes }) => treeOf(name, { ...attributes, path })),
    );
  const [nvram] = elementsAt(domain, "os", "nvram");
  if (nvram === undefined && firmwareOf(domain).nvram === undefined) return xml;
  // Older versions of libvirt ignore an <nvram> without a <loader>, and the VM would boot with new variables. Those that
  // know `format` need none, and copy the format to a missing one.
  const needsLoader =
    elementsAt(domain, "os", "loader").length === 0 && nvram?.attributes.format === undefined;
  const loader = needsLoader ? [treeOf("loader")] : [];
  const moved = changedAt(domain, ["os"], ({ attributes, children }) => {
    const others = children.filter((child) => child !== nvram);
    return treeOf("os", attributes, [...others, ...loader, treeOf("nvram", nvram?.attributes, path)]);
  });
  return writeXml(moved);
}

export function* firmwareObstacles(os: XmlElement): Generator<Obstacle> {
  const packaged = "use a firmware of the package ovmf";
  for (const element of os.children) {
    const { name, attributes, children } = element;
    if (["kernel", "initrd", "cmdline", "dtb"].includes(name))
      yield { element, why: "the kernel is a file of this host", remedy: "boot it from the guest's disk" };
    else if (name !== "loader" && name !== "nvram" && name !== "varstore") continue;
    // Refuse a second <nvram>: `withNvram` replaces the path of only one.
    else if (name === "nvram" && elementsAt(os, "varstore").length > 0)
      yield { element, why: "its UEFI variables are in a <varstore> too", remedy: TAKE_OUT };
    else if (children.length > 0 || elementsAt(os, name).length > 1)
      yield { element, why: "it is not a plain file", remedy: `write it as <${name}>PATH</${name}>` };
    else if (!isPackaged(name === "loader" ? element.text : (attributes.template ?? "")))
      yield { element, why: "the firmware is a file of this host", remedy: packaged };
    else if (name === "loader" && element.text !== "" && mayBeWritten(element))
      yield { element, why: "the guest may write to the host's firmware", remedy: packaged };
  }
}

export function* tpmObstacles(tpm: XmlElement): Generator<Obstacle> {
  for (const element of elementsAt(tpm, "backend")) {
    const remedy = "only `<backend type='emulator'/>` can migrate, with its state in libvirt's own folder";
    if (element.attributes.type !== "emulator" || elementsAt(element, "source").length > 0)
      yield { element, why: "the TPM or its state belongs to this host", remedy };
  }
}

/** Whether the guest may be able to write to the loader. libvirt may treat a loader without a type as flash. */
function mayBeWritten({ attributes: { type, readonly } }: XmlElement): boolean {
  return type === "pflash" ? readonly !== "yes" : type !== "rom" && readonly === "no";
}

function isPackaged(path: string): boolean {
  return path === "" || (path === normalize(path) && PACKAGED.some((folder) => path.startsWith(folder)));
}
