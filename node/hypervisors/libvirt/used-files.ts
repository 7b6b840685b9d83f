/** Lists the files that libvirt's VMs have now, whether Sojourn knows these VMs or not. */

import { statSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { CHAIN_LENGTH_MAX } from "../../../protocol/layers.ts";
import { hangs } from "../../../storage/files/hanging-disks.ts";
import { backingOf } from "../backing-chain.ts";
import type { FileUse } from "../layer-support.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { attributeAt, elementsAt, parseXml, type XmlTree } from "./xml.ts";

type Source = Pick<FileUse, "path" | "isWritten"> & { isQcow2?: boolean };

/** By image: its backing files when it last answered. */
const lastFilesBelow = new Map<string, string[]>();

/** Reads each VM's running machine, its definition and its snapshots. Rejects if libvirt does not answer. */
export async function filesInUse(libvirt: Libvirt): Promise<FileUse[]> {
  const uses: FileUse[] = [];
  // Ask for one VM at a time, because each concurrent call takes a connection.
  for (const { uuid, name: vm } of await libvirt.domains()) {
    const add = async (xml: string | undefined, isPresent: boolean): Promise<void> => {
      for (const { isQcow2, ...source } of xml ? sourcesOf(xml, isPresent) : []) {
        const lowers = isQcow2 ? await filesBelow(source.path) : [];
        uses.push({ ...source, uuid, vm }, ...lowers.map((path) => ({ path, isWritten: false, uuid, vm })));
      }
    };
    for (const isInactive of [false, true])
      await add(await unlessRefused(libvirt.xml(uuid, { isInactive }), "noDomain"), true);
    // A snapshot names the files that were written when it was taken. They may be backing files by now.
    for (const name of (await unlessRefused(libvirt.snapshots(uuid), "noDomain")) ?? [])
      await add(await libvirt.snapshotXml(uuid, name), false);
  }
  return uses;
}

/** XML that our parser refuses must not stop all replicas of this host. Every path in it counts then. */
function sourcesOf(xml: string, isPresent: boolean): Source[] {
  const tree = quietly(() => parseXml(xml));
  if (tree !== undefined) return sourcesIn(tree, isPresent);
  return [...xml.matchAll(/ (?:file|dev)='(\/[^']*)'/g)].map(([, path]) => ({
    path: path!,
    isWritten: isPresent,
  }));
}

/** `isPresent`: the XML describes the VM as it is, and not as it was at a snapshot. */
function sourcesIn(element: XmlTree, isPresent: boolean): Source[] {
  if (element.name === "metadata") return [];
  const below = element.children.flatMap((child) => sourcesIn(child, isPresent));
  if (["kernel", "initrd"].includes(element.name)) return [{ path: element.text.trim(), isWritten: false }];
  if (!["disk", "backingStore", "mirror", "dataStore"].includes(element.name)) return below;
  const path = attributeAt(element, "file", "source") || attributeAt(element, "dev", "source");
  if (path === "") return below;
  const isWritten =
    isPresent && element.name !== "backingStore" && elementsAt(element, "readonly").length === 0;
  const isQcow2 = [attributeAt(element, "type", "driver"), attributeAt(element, "type", "format")].includes(
    "qcow2",
  );
  return [{ path, isWritten, isQcow2 }, ...below];
}

/** Follows the image's headers, because the definition of a VM that is off seldom lists its backing files. */
async function filesBelow(image: string): Promise<string[]> {
  const files: string[] = [];
  for (let upper = image; files.length < CHAIN_LENGTH_MAX; upper = files.at(-1)!) {
    // Wait for an image that has never answered: it may need a file that the caller is about to delete.
    const last = lastFilesBelow.get(image);
    if (await hangs(upper, { reads: true, patience: last === undefined ? Infinity : 1 })) return last!;
    // An image that is missing or unreadable is another VM's trouble, and must not stop all replicas of this host.
    const backing = quietly(() => (statSync(upper).isDirectory() ? undefined : backingOf(upper)));
    if (backing === undefined) break;
    files.push(resolve(dirname(upper), backing.name));
  }
  lastFilesBelow.set(image, files);
  return files;
}
