/**
 * Reads a libvirt VM's XML: its disks, its networks, and the elements that cannot move. The XML may come from another host,
 * and libvirt starts a program from it as root. So it must pass the allow-list in domain-rules.ts.
 */

import { statSync } from "node:fs";
import { normalize } from "node:path";
import { badSpec } from "../errors.ts";
import { diskObstacles, disksOf, type XmlDisk } from "./disks.ts";
import { CPU, DOMAIN } from "./domain-rules.ts";
import { driveObstacles, isDrive, type Medium, mediaOf } from "./drives.ts";
import { type Firmware, firmwareObstacles, firmwareOf, tpmObstacles } from "./firmware.ts";
import { immovable, type Obstacle, TAKE_OUT } from "./obstacle.ts";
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
import { ruleObstacles } from "./xml-rules.ts";

export type LibvirtDomain = {
  uuid: string;
  name: string;
  memoryBytes: number;
  /** `kvm`, or `qemu` for an emulated guest. */
  type: string;
  emulator: string;
  arch: string;
  machine: string;
  disks: readonly XmlDisk[];
  /** The networks of its cards, in the form that `migration.networksAllowed` has. */
  networks: readonly string[];
  firmware: Firmware;
  media: readonly Medium[];
  element: XmlElement;
};

const KIB = 1024;
const UNITS: Readonly<Record<string, number>> = {
  b: 1,
  KiB: KIB,
  MiB: KIB ** 2,
  GiB: KIB ** 3,
  TiB: KIB ** 4,
};
/** In a snapshot, `inactiveDomain` holds the definition for the next start. */
const ROOTS = ["domain", "inactiveDomain"];

/** Parses a VM's XML. Throws HYPERVISOR_IMMOVABLE for the first element that cannot move, or HYPERVISOR_BAD_SPEC. */
export function readDomain(xml: string): LibvirtDomain {
  const domain = parseXml(xml);
  if (!ROOTS.includes(domain.name)) throw badSpec("config", "the libvirt XML describes no VM");
  const [obstacle] = obstaclesOf(domain);
  if (obstacle !== undefined) throw immovable(obstacle);
  return {
    uuid: textAt(domain, "uuid"),
    name: textAt(domain, "name"),
    memoryBytes: memoryBytesOf(domain),
    type: domain.attributes.type ?? "",
    emulator: textAt(domain, "devices", "emulator"),
    arch: attributeAt(domain, "arch", "os", "type"),
    machine: attributeAt(domain, "machine", "os", "type"),
    disks: disksOf(domain),
    networks: cardNetworksOf(domain),
    firmware: firmwareOf(domain),
    media: mediaOf(domain),
    element: domain,
  };
}

export function memoryBytesOf(domain: XmlElement): number {
  const [memory] = elementsAt(domain, "memory");
  return Number(memory?.text) * (UNITS[memory?.attributes.unit ?? "KiB"] ?? Number.NaN);
}

/** Replaces the disk paths in the XML, by disk name. A disk may be a file on one host and a device on another. */
export function withPaths(xml: string, paths: ReadonlyMap<string, string>, isDevice = isBlockDevice): string {
  const { disks, element: domain } = readDomain(xml);
  const moved = changedAt(domain, ["devices", "disk"], (element) => {
    const disk = disks.find((each) => each.element === element);
    if (disk === undefined) return element;
    const path = paths.get(disk.name);
    if (path === undefined)
      throw immovable({ element: disk.element, why: "Sojourn knows no disk of this name", remedy: TAKE_OUT });
    const [type, key] = isDevice(path) ? ["block", "dev"] : ["file", "file"];
    // Drop the backing chain: it is outdated or another host's. libvirt reads it from the image header instead.
    const kept = element.children.filter(
      ({ name, children }) => name !== "backingStore" || children.length === 0,
    );
    const typed = treeOf("disk", { ...element.attributes, type }, kept);
    return changedAt(typed, ["source"], ({ attributes, children }) => {
      const { file: _file, dev: _dev, index: _index, ...others } = attributes;
      return treeOf("source", { [key]: path, ...others }, children);
    });
  });
  return writeXml(moved);
}

/** Checks a `<cpu>` element from another host, and returns the text for libvirt. Throws as `readDomain` does. */
export function checkedCpu(xml: string): string {
  const cpu = parseXml(xml);
  if (cpu.name !== "cpu") throw badSpec("config", "the libvirt XML describes no processor");
  for (const obstacle of ruleObstacles(cpu, CPU)) throw immovable(obstacle);
  return writeXml(cpu);
}

/** Returns the networks of the VM's cards. Checks nothing, so it also reads XML that an earlier release has stored. */
export function cardNetworksOf(domain: XmlElement): string[] {
  return elementsAt(domain, "devices", "interface").map(networkOf);
}

function isBlockDevice(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.isBlockDevice() ?? false;
}

/** Finds what prevents a migration. Checks disks, firmware and sockets first: their remedies are more specific. */
export function* obstaclesOf(domain: XmlElement): Generator<Obstacle> {
  for (const os of elementsAt(domain, "os")) yield* firmwareObstacles(os);
  for (const device of elementsAt(domain, "devices").flatMap(({ children }) => children)) {
    if (device.name === "disk") yield* isDrive(device) ? driveObstacles(device) : diskObstacles(device);
    if (device.name === "tpm") yield* tpmObstacles(device);
    yield* socketObstacles(device);
  }
  yield* ruleObstacles(domain, DOMAIN);
}

/**
 * Finds sockets outside libvirt's folders. Such a socket serves another program on this host, which the destination
 * lacks. For all other sockets, each host chooses the path itself.
 */
function* socketObstacles(device: XmlElement): Generator<Obstacle> {
  const isForeign = (path: string | undefined): boolean => path !== undefined && !isLibvirts(path);
  const isPort = ["serial", "console", "channel"].includes(device.name) && device.attributes.type === "unix";
  for (const element of isPort ? elementsAt(device, "source") : []) {
    if (isForeign(element.attributes.path))
      yield { element, why: "the socket is a file of this host", remedy: TAKE_OUT };
  }
  for (const element of device.name === "graphics" ? [device, ...elementsAt(device, "listen")] : []) {
    if (isForeign(element.attributes.socket))
      yield { element, why: "it names a file of this host", remedy: TAKE_OUT };
  }
}

function isLibvirts(path: string): boolean {
  return path === normalize(path) && /^\/(?:var\/lib|run)\/libvirt\/qemu\/(?:channel\/|domain-)/.test(path);
}

function networkOf(card: XmlElement): string {
  const source = elementsAt(card, "source")[0]?.attributes ?? {};
  if (card.attributes.type === "network") return `network:${source.network ?? ""}`;
  if (card.attributes.type === "direct") return `macvtap:${source.dev ?? ""}`;
  return card.attributes.type === "bridge" ? `bridge:${source.bridge ?? ""}` : "user";
}
