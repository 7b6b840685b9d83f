/**
 * Reads a libvirt domain's XML: its disks, its networks, and the elements that cannot move yet. The XML
 * may come from another host, and libvirt starts a program from it as root. So only elements that are known to be harmless
 * are accepted.
 */

import { statSync } from "node:fs";
import { normalize } from "node:path";
import { diskObstacles, disksOf, type XmlDisk } from "./disks.ts";
import { driveObstacles, isDrive, type Medium, mediaOf } from "./drives.ts";
import { type Firmware, firmwareObstacles, firmwareOf, tpmObstacles } from "./firmware.ts";
import { immovable, type Obstacle, TAKE_OUT } from "./obstacle.ts";
import { attributeAt, elementsAt, escaped, parseXml, replaced, textAt, type XmlElement } from "./xml.ts";

export type LibvirtDomain = {
  uuid: string;
  name: string;
  memoryBytes: number;
  /** `kvm`, or `qemu` for an emulated guest. */
  type: string;
  emulator: string;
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

const DOMAIN = new Set(
  "name uuid title description metadata memory currentMemory vcpu vcpus iothreads iothreadids cputune resource os features cpu clock on_poweroff on_reboot on_crash pm devices seclabel genid memoryBacking sysinfo".split(
    " ",
  ),
);
const DEVICES = new Set(
  "emulator disk controller interface serial console channel input graphics sound audio video rng watchdog memballoon panic hub tpm redirdev redirfilter".split(
    " ",
  ),
);
const MEMORY = new Set(["source", "access", "allocation", "discard", "nosharepages"]);
/** Attributes whose values are paths. */
const PATHS = ["path", "file", "socket", "tap", "vhost", "rendernode", "evdev"];
/** For common elements that cannot move: the reason to show to the user. */
const REASONS: Readonly<Record<string, { why: string; remedy?: string }>> = {
  hostdev: {
    why: "a device of this host cannot go to another one",
    remedy: "`virsh detach-device` takes it out",
  },
  filesystem: { why: "a folder of this host is shared with the guest" },
  shmem: { why: "memory is shared with another program" },
  hugepages: { why: "another host may lack huge pages" },
  "qemu:commandline": { why: "arguments for QEMU itself could do anything on another host" },
};

/** Parses a domain's XML. Throws HYPERVISOR_IMMOVABLE for the first element that cannot move, or HYPERVISOR_BAD_SPEC. */
export function readDomain(xml: string): LibvirtDomain {
  const domain = parseXml(xml);
  const [obstacle] = obstaclesOf(domain);
  if (obstacle !== undefined) throw immovable(obstacle);
  const memory = elementsAt(domain, "memory")[0];
  return {
    uuid: textAt(domain, "uuid"),
    name: textAt(domain, "name"),
    memoryBytes: Number(memory?.text) * (UNITS[memory?.attributes.unit ?? "KiB"] ?? Number.NaN),
    type: domain.attributes.type ?? "",
    emulator: textAt(domain, "devices", "emulator"),
    machine: attributeAt(domain, "machine", "os", "type"),
    disks: disksOf(domain),
    networks: elementsAt(domain, "devices", "interface").map(networkOf),
    firmware: firmwareOf(domain),
    media: mediaOf(domain),
    element: domain,
  };
}

/** Returns the XML with other paths for the disks, by their names. A disk may be a file on one host and a device on another. */
export function withPaths(xml: string, paths: ReadonlyMap<string, string>, isDevice = isBlockDevice): string {
  const { disks } = readDomain(xml);
  const changes = disks.map(({ name, element }) => {
    const source = elementsAt(element, "source")[0]!;
    const path = paths.get(name);
    if (path === undefined) throw immovable({ element, why: "no vbd has its name", remedy: TAKE_OUT });
    const [type, key] = isDevice(path) ? ["block", "dev"] : ["file", "file"];
    const before = xml.slice(element.start, source.start).replace(/(?<=\stype=['"])\w+/, type);
    return {
      element,
      by: `${before}<source ${key}='${escaped(path)}'/>${xml.slice(source.end, element.end)}`,
    };
  });
  return replaced(xml, changes);
}

function isBlockDevice(path: string): boolean {
  return statSync(path, { throwIfNoEntry: false })?.isBlockDevice() ?? false;
}

function* obstaclesOf(domain: XmlElement): Generator<Obstacle> {
  yield* unknownOf(domain, DOMAIN);
  for (const os of elementsAt(domain, "os")) yield* firmwareObstacles(os);
  for (const backing of elementsAt(domain, "memoryBacking")) yield* unknownOf(backing, MEMORY);
  for (const sysinfo of elementsAt(domain, "sysinfo")) yield* pathObstacles(sysinfo);
  for (const devices of elementsAt(domain, "devices")) {
    yield* unknownOf(devices, DEVICES);
    for (const device of devices.children) yield* deviceObstacles(device);
  }
}

function* unknownOf({ children }: XmlElement, known: ReadonlySet<string>): Generator<Obstacle> {
  for (const element of children) {
    if (known.has(element.name)) continue;
    const { why = "Sojourn cannot move it yet", remedy = TAKE_OUT } = REASONS[element.name] ?? {};
    yield { element, why, remedy };
  }
}

function* deviceObstacles(device: XmlElement): Generator<Obstacle> {
  const { name, attributes } = device;
  if (name === "disk") return yield* isDrive(device) ? driveObstacles(device) : diskObstacles(device);
  if (name === "tpm") yield* tpmObstacles(device);
  const type = attributes.type ?? "";
  if (name === "interface" && !["network", "bridge", "user"].includes(type))
    yield {
      element: device,
      why: "another host may not have this network",
      remedy: "use a bridge or a network of libvirt",
    };
  if (name === "redirdev" && type !== "spicevmc")
    yield { element: device, why: "it uses a connection of this host", remedy: "use `type='spicevmc'`" };
  const isText = ["serial", "console", "channel"].includes(name);
  if (isText && !["pty", "unix", "spicevmc", "spiceport", "qemu-vdagent", "null"].includes(type))
    yield {
      element: device,
      why: "it uses a file or a connection of this host",
      remedy: "`<serial type='pty'>` serves as well",
    };
  for (const element of isText ? elementsAt(device, "log") : [])
    yield { element, why: "it writes to a file of this host", remedy: TAKE_OUT };
  if (isText && type === "unix") {
    // Refuse a socket whose path the domain names itself. A path that libvirt has chosen is no obstacle.
    const source = elementsAt(device, "source").find(({ attributes: { path = "" } }) => !isLibvirts(path));
    if (source !== undefined)
      yield { element: source, why: "the socket is a file of this host", remedy: TAKE_OUT };
  }
  if (name === "rng" && !elementsAt(device, "backend").every(isRandom))
    yield { element: device, why: "it reads from a device of this host", remedy: "use /dev/urandom" };
  yield* pathObstacles(device);
}

/** Finds files of this host in the attributes of any element, such as a card's ROM or a screen's socket. */
function* pathObstacles(element: XmlElement): Generator<Obstacle> {
  const isPath = ([key, value]: [string, string]): boolean =>
    (PATHS.includes(key) || value.startsWith("/")) && key !== "passwd" && !isLibvirts(value);
  if (Object.entries(element.attributes).some(isPath))
    yield { element, why: "it names a file of this host", remedy: TAKE_OUT };
  for (const child of element.children) yield* pathObstacles(child);
}

function isRandom({ attributes: { model }, text }: XmlElement): boolean {
  return model === "builtin" || (model === "random" && ["/dev/urandom", "/dev/random"].includes(text.trim()));
}

function isLibvirts(path: string): boolean {
  return path === normalize(path) && /^\/(?:var\/lib|run)\/libvirt\/qemu\/(?:channel\/|domain-)/.test(path);
}

function networkOf(card: XmlElement): string {
  const source = elementsAt(card, "source")[0]?.attributes ?? {};
  if (card.attributes.type === "network") return `network:${source.network ?? ""}`;
  return card.attributes.type === "bridge" ? `bridge:${source.bridge ?? ""}` : "user";
}
