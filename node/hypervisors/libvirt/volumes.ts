/**
 * Disks of the type `volume`, which name a storage pool and a volume in place of a path. Sojourn reads them as plain
 * disks, so they travel with their paths, which hosts of every version understand. The names stay beside the path, where
 * libvirt ignores them, and tell the next host that the disk was a volume:
 *
 *     <disk type='volume'><source pool='p' volume='v'/>   ⇄   <disk type='file'><source file='/p/v' pool='p' volume='v'/>
 */

import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  textAt,
  treeOf,
  writeXml,
  type XmlElement,
  type XmlTree,
} from "./xml.ts";

/** The methods of `Libvirt` that are needed here. */
type Volumes = {
  volume(pool: string, name: string): Promise<{ path: string; isDevice: boolean } | undefined>;
  volumeAt(path: string): Promise<{ pool: string; volume: string } | undefined>;
  capabilities(): Promise<string>;
};

/**
 * Adds each volume's path to XML from this host's libvirt. Line numbers do not change. Skips volumes for which libvirt
 * knows no file or device.
 */
export async function withVolumePaths(libvirt: Pick<Volumes, "volume">, xml: string): Promise<string> {
  if (!xml.includes("type='volume'")) return xml;
  let text = xml;
  // Go backwards, so that a change does not move the elements that are still to come.
  for (const disk of volumesIn(parseXml(xml)).toReversed()) {
    const [source] = elementsAt(disk, "source");
    const { pool, volume } = source?.attributes ?? {};
    const found = pool && volume ? await libvirt.volume(pool, volume) : undefined;
    if (source === undefined || found === undefined) continue;
    const [type, key] = found.isDevice ? ["block", "dev"] : ["file", "file"];
    const opening = writeXml(treeOf("source", { [key]: found.path })).replace(/\/>\n$/, "");
    const before = text.slice(disk.start, source.start).replace("type='volume'", `type='${type}'`);
    text = text.slice(0, disk.start) + before + opening + text.slice(source.start + "<source".length);
  }
  return text;
}

function volumesIn(element: XmlElement): XmlElement[] {
  if (element.name === "metadata") return [];
  const isVolume = ["disk", "backingStore"].includes(element.name) && element.attributes.type === "volume";
  return [...(isVolume ? [element] : []), ...element.children.flatMap(volumesIn)];
}

/** Removes the names that volumes had on another host. The disks keep their paths. */
export function withoutVolumes(xml: string): string {
  return writeXml(
    changedAt(parseXml(xml), ["devices", "disk", "source"], ({ attributes, children }) => {
      const { pool: _pool, volume: _volume, ...others } = attributes;
      return treeOf("source", others, children);
    }),
  );
}

/**
 * Turns disks that were volumes back into volumes, if this host's pools list their files. `own`: the VM's definition
 * when it last left this host, if any.
 */
export async function withVolumes(libvirt: Volumes, xml: string, own?: XmlTree): Promise<string> {
  const domain = parseXml(xml);
  const hadVolumes = own !== undefined && formerVolumesOf(own).length > 0;
  const disks = elementsAt(domain, "devices", "disk").filter(
    (disk) => wasVolume(disk) || (hadVolumes && formerVolumesOf(own).map(targetOf).includes(targetOf(disk))),
  );
  const names = new Map<XmlTree, { pool: string; volume: string }>();
  // AppArmor's helper grants access only to paths in the XML. So QEMU can open a volume only if the operator allows it.
  if (disks.length > 0 && (hadVolumes || !(await hasAppArmor(libvirt)))) {
    for (const disk of disks) {
      const path = attributeAt(disk, "file", "source") || attributeAt(disk, "dev", "source");
      const found = path === "" ? undefined : await libvirt.volumeAt(path);
      if (found !== undefined) names.set(disk, found);
    }
  }
  const changed = changedAt(domain, ["devices", "disk"], (disk) =>
    changedAt(
      treeOf("disk", { ...disk.attributes, ...(names.has(disk) && { type: "volume" }) }, disk.children),
      ["source"],
      ({ attributes, children }) => {
        const { pool: _pool, volume: _volume, ...plain } = attributes;
        const { file: _file, dev: _dev, ...others } = plain;
        return treeOf("source", names.has(disk) ? { ...names.get(disk), ...others } : plain, children);
      },
    ),
  );
  return writeXml(changed);
}

function formerVolumesOf(domain: XmlTree): XmlTree[] {
  return elementsAt(domain, "devices", "disk").filter(wasVolume);
}

function wasVolume(disk: XmlTree): boolean {
  return attributeAt(disk, "volume", "source") !== "";
}

function targetOf(disk: XmlTree): string {
  return attributeAt(disk, "dev", "target");
}

async function hasAppArmor(libvirt: Volumes): Promise<boolean> {
  const models = elementsAt(parseXml(await libvirt.capabilities()), "host", "secmodel");
  return models.some((model) => textAt(model, "model") === "apparmor");
}
