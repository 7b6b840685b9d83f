/** Gives the settings from a backup the identity of the libvirt VM that they are restored to. */

import { randomBytes, randomUUID } from "node:crypto";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { changedAt, parseXml, textAt, treeOf, writeXml, type XmlTree } from "./xml.ts";

/** The elements of a snapshot that describe a machine. */
const MACHINES = ["domain", "inactiveDomain"];

/**
 * Returns the settings of the restored VM. If it overwrites a VM, `present` has that VM's settings, and its name and
 * UUID in libvirt are kept. A new VM that succeeds the backed-up one gets the backup's name and UUID, so its guest sees
 * the same machine. Any other new VM gets `name` and a new UUID. A clone may run beside the backed-up VM.
 */
export function restoredLibvirtSettings(
  config: string,
  {
    name: newName,
    present,
    isSuccessor,
    isClone = false,
  }: { name: string; present: string | undefined; isSuccessor?: boolean; isClone?: boolean },
): string {
  const saved = parseLibvirtConfig(config);
  const now = present === undefined ? undefined : parseLibvirtConfig(present);
  const kept = isSuccessor ? saved : now;
  const uuid = kept?.uuid ?? randomUUID();
  const name = kept?.definition ? textAt(parseXml(kept.definition), "name") : newName;
  const change = (machine: XmlTree): XmlTree => withName(isClone ? asClone(machine) : machine, name);
  const renamed = (xml: string): string => withMachines(xml.replaceAll(saved.uuid, uuid), change);
  const restored: LibvirtConfig = {
    ...saved,
    uuid,
    xml: renamed(saved.xml),
    definition: renamed(saved.definition),
    autostart: kept?.autostart ?? false,
    ...(saved.snapshots && {
      snapshots: saved.snapshots.map((each) => ({ ...each, xml: renamed(each.xml) })),
    }),
    // Use a new mark. A host does not write UEFI variables or TPM state that carry its own mark.
    ...(saved.state && { state: { ...saved.state, mark: randomBytes(8).toString("hex") } }),
  };
  return JSON.stringify(restored);
}

/** Changes the machine in a VM's XML, or the machines in a snapshot's. */
function withMachines(xml: string, change: (machine: XmlTree) => XmlTree): string {
  if (xml === "") return xml;
  const top = parseXml(xml);
  if (top.name === "domain") return writeXml(change(top));
  return writeXml(MACHINES.reduce<XmlTree>((tree, name) => changedAt(tree, [name], change), top));
}

function withName(machine: XmlTree, name: string): XmlTree {
  return changedAt(machine, ["name"], (element) => ({ ...element, text: name }));
}

/** Lets libvirt choose what a host has only once: a card's tap device and switch port, and the address of a vsock. */
function asClone(machine: XmlTree): XmlTree {
  const card = ["devices", "interface"];
  const withoutTaps = changedAt(machine, [...card, "target"], () => []);
  const withoutPorts = changedAt(
    withoutTaps,
    [...card, "virtualport", "parameters"],
    ({ name, attributes }) => {
      const { interfaceid: _interface, instanceid: _instance, ...others } = attributes;
      return treeOf(name, others);
    },
  );
  return changedAt(withoutPorts, ["devices", "vsock", "cid"], () => treeOf("cid", { auto: "yes" }));
}
