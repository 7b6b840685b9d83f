/** Gives the settings from a backup the identity of the libvirt VM that they are restored to. */

import { randomBytes, randomUUID } from "node:crypto";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { changedAt, parseXml, textAt, writeXml, type XmlTree } from "./xml.ts";

/** The elements of a snapshot that describe a machine. */
const MACHINES = ["domain", "inactiveDomain"];

/**
 * Returns the settings of the restored VM. If it overwrites a VM, `present` has that VM's settings, and its name and
 * UUID in libvirt are kept. A new VM that succeeds the backed-up one gets the backup's name and UUID, so its guest sees
 * the same machine. Any other new VM gets `name` and a new UUID.
 */
export function restoredLibvirtSettings(
  config: string,
  {
    name: newName,
    present,
    isSuccessor,
  }: { name: string; present: string | undefined; isSuccessor?: boolean },
): string {
  const saved = parseLibvirtConfig(config);
  const now = present === undefined ? undefined : parseLibvirtConfig(present);
  const kept = isSuccessor ? saved : now;
  const uuid = kept?.uuid ?? randomUUID();
  const name = kept?.definition ? textAt(parseXml(kept.definition), "name") : newName;
  const renamed = (xml: string): string => withName(xml.replaceAll(saved.uuid, uuid), name);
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

/** Renames the machine in a VM's XML, or the machines in a snapshot's. */
function withName(xml: string, name: string): string {
  if (xml === "") return xml;
  const top = parseXml(xml);
  const paths = top.name === "domain" ? [["name"]] : MACHINES.map((machine) => [machine, "name"]);
  const rename = (tree: XmlTree, path: readonly string[]): XmlTree =>
    changedAt(tree, path, (element) => ({ ...element, text: name }));
  return writeXml(paths.reduce<XmlTree>(rename, top));
}
