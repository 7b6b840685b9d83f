/**
 * Reads a libvirt domain's XML: its disks, its networks, and the elements that cannot move yet. The XML
 * may come from another host, and libvirt starts a program from it as root. So only elements that are known to be harmless
 * are accepted.
 */

import { diskObstacles, disksOf, type XmlDisk } from "./disks.ts";
import { immovable, type Obstacle, TAKE_OUT } from "./obstacle.ts";
import { attributeAt, elementsAt, escaped, parseXml, replaced, textAt, type XmlElement } from "./xml.ts";

export type LibvirtDomain = {
  uuid: string;
  name: string;
  memoryBytes: number;
  emulator: string;
  machine: string;
  disks: readonly XmlDisk[];
  /** The networks of its cards, in the form that `migration.networksAllowed` has. */
  networks: readonly string[];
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
  "name uuid title description metadata memory currentMemory vcpu vcpus iothreads iothreadids cputune resource os features cpu clock on_poweroff on_reboot on_crash pm devices seclabel".split(
    " ",
  ),
);
const DEVICES = new Set(
  "emulator disk controller interface serial console channel input graphics sound audio video rng watchdog memballoon panic hub".split(
    " ",
  ),
);
/** Why some elements cannot move, for those that people have. */
const REASONS: Readonly<Record<string, { why: string; remedy?: string }>> = {
  hostdev: {
    why: "a device of this host cannot go to another one",
    remedy: "`virsh detach-device` takes it out",
  },
  filesystem: { why: "a folder of this host is shared with the guest" },
  shmem: { why: "memory is shared with another program" },
  tpm: { why: "a TPM's state does not move yet" },
  redirdev: {
    why: "a USB device of a viewer does not move yet",
    remedy: "`virsh detach-device` takes it out",
  },
  memoryBacking: { why: "the guest's memory has settings that another host may lack" },
  genid: { why: "libvirt would give the guest a new identity at each move" },
  "qemu:commandline": { why: "arguments for QEMU itself could do anything on another host" },
};

/** Returns what the XML says. Throws HYPERVISOR_IMMOVABLE with the first line that cannot move, and HYPERVISOR_BAD_SPEC. */
export function readDomain(xml: string): LibvirtDomain {
  const domain = parseXml(xml);
  const [obstacle] = obstaclesOf(domain);
  if (obstacle !== undefined) throw immovable(obstacle);
  const memory = elementsAt(domain, "memory")[0];
  return {
    uuid: textAt(domain, "uuid"),
    name: textAt(domain, "name"),
    memoryBytes: Number(memory?.text) * (UNITS[memory?.attributes.unit ?? "KiB"] ?? Number.NaN),
    emulator: textAt(domain, "devices", "emulator"),
    machine: attributeAt(domain, "machine", "os", "type"),
    disks: disksOf(domain),
    networks: elementsAt(domain, "devices", "interface").map(networkOf),
  };
}

/** Returns the XML with other paths for the disks, by their names. */
export function withPaths(xml: string, paths: ReadonlyMap<string, string>): string {
  const { disks } = readDomain(xml);
  const changes = disks.map(({ name, element }) => {
    const source = elementsAt(element, "source")[0]!;
    const path = paths.get(name);
    if (path === undefined) throw immovable({ element, why: "no vbd has its name", remedy: TAKE_OUT });
    return { element: source, by: `<source file='${escaped(path)}'/>` };
  });
  return replaced(xml, changes);
}

function* obstaclesOf(domain: XmlElement): Generator<Obstacle> {
  yield* unknownOf(domain, DOMAIN);
  for (const os of elementsAt(domain, "os")) yield* firmwareOf(os);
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

function* firmwareOf(os: XmlElement): Generator<Obstacle> {
  const why = os.attributes.firmware === undefined ? undefined : "UEFI does not move yet";
  if (why !== undefined) yield { element: os, why, remedy: "it stays on this host" };
  for (const element of os.children) {
    const { name } = element;
    if (["type", "boot", "bootmenu", "bios", "smbios"].includes(name)) continue;
    const isKernel = ["kernel", "initrd", "cmdline", "dtb"].includes(name);
    if (isKernel)
      yield { element, why: "the kernel is a file of this host", remedy: "boot it from the guest's disk" };
    else yield { element, why: "UEFI does not move yet", remedy: "it stays on this host" };
  }
}

function* deviceObstacles(device: XmlElement): Generator<Obstacle> {
  const { name, attributes } = device;
  if (name === "disk") return yield* diskObstacles(device);
  const type = attributes.type ?? "";
  if (name === "interface" && !["network", "bridge", "user"].includes(type))
    yield {
      element: device,
      why: "another host may not have this network",
      remedy: "use a bridge or a network of libvirt",
    };
  const isText = ["serial", "console", "channel"].includes(name);
  if (isText && !["pty", "unix", "spicevmc"].includes(type))
    yield {
      element: device,
      why: "it uses a file or a connection of this host",
      remedy: "`<serial type='pty'>` serves as well",
    };
  for (const element of isText ? elementsAt(device, "log") : [])
    yield { element, why: "it writes to a file of this host", remedy: TAKE_OUT };
  if (isText && type === "unix") {
    // libvirt chooses the socket's path, unless the domain names one.
    const source = elementsAt(device, "source").find(({ attributes: { path = "" } }) => !isLibvirts(path));
    if (source !== undefined)
      yield { element: source, why: "the socket is a file of this host", remedy: TAKE_OUT };
  }
  if (name === "rng" && !["/dev/urandom", "/dev/random"].includes(textAt(device, "backend")))
    yield { element: device, why: "it reads from a device of this host", remedy: "use /dev/urandom" };
  if (name === "interface" || name === "video" || name === "graphics") {
    const bad = device.children.find(
      (child) =>
        ["script", "backend", "gl", "driver"].includes(child.name) &&
        Object.keys(child.attributes).some((key) => ["path", "tap", "vhost", "rendernode"].includes(key)),
    );
    if (bad !== undefined) yield { element: bad, why: "it names a file of this host", remedy: TAKE_OUT };
  }
}

function isLibvirts(path: string): boolean {
  return path.startsWith("/var/lib/libvirt/qemu/") || path.startsWith("/run/libvirt/qemu/");
}

function networkOf(card: XmlElement): string {
  const source = elementsAt(card, "source")[0]?.attributes ?? {};
  if (card.attributes.type === "network") return `network:${source.network ?? ""}`;
  return card.attributes.type === "bridge" ? `bridge:${source.bridge ?? ""}` : "user";
}
