/** Finds the ports and sockets that a VM had on this host, and that another VM has taken while it was away. */

import { DOMAIN } from "./domain-rules.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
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
import { withHostParts } from "./xml-rules.ts";

/** `notes` tell the user what has changed. */
export type FreeParts = { own: XmlElement | undefined; notes: string[] };

/** Returns `own` (see host-parts.ts), in which a device with a taken port or socket is as on a first visit. */
export async function withoutTaken(libvirt: Libvirt, own: XmlElement | undefined): Promise<FreeParts> {
  if (own === undefined || devicesOf(own).flatMap(claimsOf).length === 0) return { own, notes: [] };
  const takers = new Map<string, string>();
  for (const { id, uuid, name } of await libvirt.domains()) {
    if (id < 0 || uuid === textAt(own, "uuid")) continue;
    const xml = await unlessRefused(libvirt.xml(uuid), "noDomain");
    for (const claim of xml === undefined ? [] : devicesOf(parseXml(xml)).flatMap(claimsOf))
      takers.set(claim, name);
  }
  const notes: string[] = [];
  const freed = (device: XmlTree): XmlTree => {
    const claim = claimsOf(device).find((each) => takers.has(each));
    if (claim === undefined) return device;
    notes.push(
      `the VM ${takers.get(claim)} has taken its ${claim} there, so its <${device.name}> gets the defaults`,
    );
    const alone = changedAt(own, ["devices"], () => treeOf("devices", {}, [device]));
    return devicesOf(withHostParts(alone, DOMAIN))[0] ?? device;
  };
  const free = changedAt(own, ["devices"], ({ children }) => treeOf("devices", {}, children.map(freed)));
  return { own: notes.length === 0 ? own : parseXml(writeXml(free)), notes };
}

function devicesOf(domain: XmlTree): readonly XmlTree[] {
  return elementsAt(domain, "devices")[0]?.children ?? [];
}

/** Returns what the device listens on, such as "port 5901". */
function claimsOf(device: XmlTree): string[] {
  const { port, tlsPort, websocket, socket } = device.name === "graphics" ? device.attributes : NONE;
  const forwarded = elementsAt(device, "portForward", "range").map(({ attributes }) => attributes.start);
  const bound = elementsAt(device, "source").filter(({ attributes }) => attributes.mode === "bind");
  const paths = [socket, ...bound.map(({ attributes }) => attributes.path)];
  return [
    ...[port, tlsPort, websocket, ...forwarded]
      .filter((each) => Number(each) > 0)
      .map((each) => `port ${each}`),
    ...paths.flatMap((path) => (path === undefined ? [] : `socket ${path}`)),
  ];
}

const NONE: XmlTree["attributes"] = {};
