/** Reads a qcow2 image's backing chain from its headers, and rejects files that cannot migrate as layers. */

import { statSync } from "node:fs";
import { dirname, isAbsolute } from "node:path";
import { toType } from "../../protocol/command-text.ts";
import { CHAIN_LENGTH_MAX, type LayerFormat } from "../../protocol/layers.ts";
import { imageFormatOf } from "../../storage/blocks/image-format.ts";
import { type Backing, backingIn } from "../../storage/blocks/qcow2-backing.ts";
import { readQcow2Header } from "../../storage/blocks/qcow2-header.ts";
import { readHead } from "../../storage/blocks/qcow2-layout.ts";
import { nodeOfPath } from "../../storage/files/file-identity.ts";
import { HypervisorError } from "./errors.ts";

/** A file in a qcow2 image's backing chain. */
export type LowerFile = { path: string; format: LayerFormat };

/** The backing chain in libvirt's XML, top first. `isComplete`: the XML marks the end of the chain. */
export type ListedChain = { files: readonly { path: string; format: string }[]; isComplete: boolean };

const NOT_LISTED: ListedChain = { files: [], isComplete: false };
/** QEMU takes a name with a colon before its first slash for a protocol, such as `nbd:` or `json:`. */
const PROTOCOL = /^[^/]*:/;

/**
 * Returns the qcow2 image's backing chain, top first; empty if it has no backing file. As in libvirt, the chain in the
 * XML takes precedence over the image headers. Throws HYPERVISOR_IMMOVABLE.
 */
export function readChain(image: string, listed: ListedChain = NOT_LISTED): LowerFile[] {
  const chain: LowerFile[] = [];
  const refuse = (reason: string, remedy = flattening(image)): never => {
    throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy });
  };
  for (let upper: LowerFile = { path: image, format: "qcow2" }; ; upper = chain.at(-1)!) {
    const named = upper.format === "qcow2" ? backingOf(upper.path) : undefined;
    const given = listed.files[chain.length];
    const isDisputed = named === undefined ? given !== undefined : given === undefined && listed.isComplete;
    if (isDisputed) {
      const reason = `libvirt's XML and the header of ${upper.path} disagree on whether it has a backing file`;
      refuse(reason, "take <backingStore> out with `virsh edit`, and start the guest again");
    }
    if (named === undefined) return chain;
    if (given === undefined && PROTOCOL.test(named.name))
      refuse(`the backing file of ${upper.path} is not a local file: ${named.name}`);
    const path = given?.path ?? resolved(upper.path, named.name);
    const facts = statSync(path, { throwIfNoEntry: false });
    if (facts === undefined)
      return refuse(`${upper.path} needs its backing file ${path}, which is missing`, "put that file back");
    if (!facts.isFile()) refuse(`the backing file of ${upper.path} is not a regular file: ${path}`);
    if ([image, ...chain.map((lower) => lower.path)].some((seen) => nodeOfPath(seen) === nodeOfPath(path)))
      refuse(`${path} is its own backing file`, `${toType`qemu-img rebase -u`} sets the right backing file`);
    if (chain.length === CHAIN_LENGTH_MAX) refuse(`${image} has more than ${CHAIN_LENGTH_MAX} backing files`);
    const format = given?.format || named.format || guessedFormat(path);
    const why = whyNoLayer(path, format);
    if (why !== undefined) refuse(`${path}, the backing file of ${upper.path}, ${why}`);
    chain.push({ path, format: format as LayerFormat });
  }
}

/** Returns the backing file that the file's header names; undefined if it names none, or is no qcow2 image. */
export function backingOf(path: string): Backing | undefined {
  return readQcow2Header(path)?.backing === undefined ? undefined : backingIn(readHead(path));
}

/** Resolves the backing file's path. Keeps `..`, which means another folder after a symbolic link. */
function resolved(upper: string, name: string): string {
  return isAbsolute(name) ? name : `${dirname(upper)}/${name}`;
}

/** Images of old versions of QEMU do not state their backing file's format. */
function guessedFormat(path: string): string {
  if (readQcow2Header(path) !== undefined) return "qcow2";
  const found = imageFormatOf(path);
  return found?.kind === "flat" ? found.driver : "raw";
}

function whyNoLayer(path: string, format: string): string | undefined {
  if (format === "raw") return undefined;
  if (format !== "qcow2") return `has the format ${format}, and only raw and qcow2 can migrate`;
  const image = readQcow2Header(path);
  if (image === undefined) return "is not a qcow2 image";
  if (image.isEncrypted) return "is encrypted";
  return image.hasDataFile ? "has its data in another file" : undefined;
}

function flattening(image: string): string {
  return `${toType`qemu-img rebase -f qcow2 -b ${""} ${image}`} makes it one file while its guest is off, and changes no other file`;
}
