/**
 * Separates the parts of a VM's XML that cannot move, such as a host device or a shared folder, from the rest. Backups and
 * replicas get the rest. The parts stay with the VM's host, and a VM that is restored there has them again.
 */

import { disksOf } from "./disks.ts";
import { obstaclesOf } from "./domain-xml.ts";
import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  treeOf,
  writeXml,
  type XmlElement,
  type XmlTree,
} from "./xml.ts";

/** `parent`: `devices`, `os`, or nothing for an element of the machine itself. */
export type Part = { parent: readonly string[]; element: XmlElement };

const LISTS = ["devices", "os"];
/** libvirt defines no machine without these. */
const ESSENTIAL = ["name", "uuid", "memory", "type"];

/** Returns each device or other element that has an obstacle in it. */
export function immovableParts(domain: XmlElement): Part[] {
  const obstacles = [...obstaclesOf(domain)].map(({ element }) => element.start);
  const all = domain.children.flatMap((child): Part[] =>
    LISTS.includes(child.name)
      ? child.children.map((element) => ({ parent: [child.name], element }))
      : [{ parent: [], element: child }],
  );
  return all.filter(
    ({ element: { name, start, end } }) =>
      !ESSENTIAL.includes(name) && obstacles.some((at) => start <= at && at < end),
  );
}

export function withoutParts(domain: XmlTree, parts: readonly Part[]): XmlTree {
  return parts.reduce(
    (tree, { parent, element }) =>
      changedAt(tree, [...parent, element.name], (each) => (each === element ? [] : each)),
    domain,
  );
}

/** Counts the machine's elements of the part's kind. */
export function countOf(domain: XmlTree, { parent, element }: Part): number {
  return elementsAt(domain, ...parent, element.name).length;
}

/** Names the parts of `domain` that `saved` lacks, for people. Disks have a note of their own. */
export function partsLacking(saved: XmlTree, domain: XmlElement): string[] {
  return immovableParts(domain)
    .filter((part) => part.element.name !== "disk" && countOf(saved, part) < countOf(domain, part))
    .map(({ element }) => nameOf(element));
}

function nameOf(element: XmlElement): string {
  const kind = attributeAt(element, "type");
  if (element.name === "filesystem")
    return `the shared folder ${attributeAt(element, "dir", "target")}`.trim();
  if (element.name === "interface")
    return `the network card ${attributeAt(element, "address", "mac")}`.trim();
  if (element.name !== "hostdev") return `<${element.name}>`;
  const ids = ["vendor", "product"].flatMap((name) => attributeAt(element, "id", "source", name) || []);
  const address = Object.values(elementsAt(element, "source", "address")[0]?.attributes ?? {});
  const place = (ids.length > 0 ? ids : address).join(":").replaceAll("0x", "");
  return ["the host device", kind, place].filter((word) => word !== "").join(" ");
}

/** Adds the parts that cannot move of `own`, which this host's libvirt has printed. */
export function withOwnParts(xml: string, own: XmlElement): string {
  const parts = immovableParts(own);
  if (parts.length === 0) return xml;
  const rest = withoutParts(own, parts);
  const domain = parseXml(xml);
  // The machine may have a form of the part that can move, as from before an edit.
  const targets = elementsAt(domain, "devices", "disk").map((disk) => attributeAt(disk, "dev", "target"));
  const unsaved = disksOf(own).flatMap(({ name, element }) => (targets.includes(name) ? [] : element));
  const lacking = parts.filter((part) =>
    part.element.name === "disk"
      ? unsaved.includes(part.element)
      : countOf(domain, part) <= countOf(rest, part),
  );
  const taken = elementsAt(domain, "devices").flatMap(({ children }) => children.flatMap(placesOf));
  const added = lacking.reduce<XmlTree>((tree, { parent, element }) => {
    // libvirt chooses another address if the machine has given this one away.
    const children = element.children.filter((child) => !taken.includes(writeXml(child)));
    const part = children.length === element.children.length ? element : { ...element, children };
    const extend = ({ name, attributes, children }: XmlTree): XmlTree =>
      treeOf(name, attributes, [...children, part]);
    return parent.length === 0 ? extend(tree) : changedAt(tree, parent, extend);
  }, domain);
  // A part such as <qemu:commandline> needs its namespace.
  const prefixes = Object.entries(own.attributes).filter(([key]) => key.startsWith("xmlns:"));
  return writeXml({ ...added, attributes: { ...added.attributes, ...Object.fromEntries(prefixes) } });
}

/** Returns what no two devices may share. */
function placesOf(device: XmlTree): string[] {
  return device.children.filter(({ name }) => name === "address" || name === "boot").map(writeXml);
}
