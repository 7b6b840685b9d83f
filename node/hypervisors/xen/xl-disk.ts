/**
 * Parses a disk specification as xl does: see xl-disk-configuration(5). Named fields may come in any order. Each
 * positional field fills the first unset one of target, format, vdev and access. `target=` comes last and takes the
 * rest of the text. The old prefixes (`phy:`, `file:`) are accepted.
 */

import { toType } from "../../../protocol/command-text.ts";

export type XlDisk = {
  vdev: string;
  /** Empty for a CD-ROM drive without a medium. */
  path: string;
  isCdrom: boolean;
  isReadOnly: boolean;
  isQdisk: boolean;
  /** True if discard is disabled for the guest. */
  keepsSpace: boolean;
};

/** A setting that Sojourn cannot take over. `remedy` tells what to write instead. */
export class XlRefusal extends Error {
  override readonly name = "XlRefusal";
  readonly remedy: string;

  constructor(message: string, remedy: string) {
    super(message);
    this.remedy = remedy;
  }
}

/** Throws if a comma is missing between two fields, as in "ip=10.0.0.9 bridge=br1". xl takes both as one value. */
export function refuseMissingComma(field: string, names: ReadonlySet<string>): void {
  const next = [...field.matchAll(/\s([a-z]+)\s*=/gi)].find(([, name = ""]) => names.has(name.toLowerCase()));
  if (next !== undefined)
    throw new XlRefusal(`a comma is missing before ${next[1]}= in "${field}"`, "add the comma");
}

const NAMES = new Set(["target", "format", "vdev", "access", "devtype", "backendtype", "backend", "script"]);

type Fields = {
  target?: string;
  format?: string;
  vdev?: string;
  access?: string;
  /**
   * True if the disk begins with an old prefix such as `phy:`. Its format then cannot be given by position any more.
   */
  hasPrefix: boolean;
  isCdrom: boolean;
  rest: Map<string, string>;
};

const PREFIX = /^(raw|qcow2?|vhd|qed|iscsi|e?nbd|drbd|tapdisk|tap2?|aio|ioemu|file|phy):/;
const FORMAT_PREFIXES = new Set(["raw", "qcow", "qcow2", "vhd", "qed"]);
const SCRIPT_PREFIXES = new Set(["iscsi", "nbd", "enbd", "drbd"]);
const VDEV = /^(?:xvd[a-z]{1,2}\d{0,2}|hd[a-d]\d{0,2}|sd[a-p]\d{0,2})$/;
const FLAGS = new Set(["cdrom", "discard", "no-discard", "direct-io-safe", "trusted", "untrusted"]);
/** The values of `backend` that mean dom0, which normally serves the disks. */
const DOM0 = new Set(["", "0", "Domain-0"]);
/** Options of the back end, which Sojourn replaces anyway. */
const OF_NO_CONCERN = new Set([
  ...["backend", "backendtype", "discard", "no-discard", "direct-io-safe", "specification", "removable"],
  ...["trusted", "untrusted", "grant_usage"],
]);

/** Parses one disk of xl's configuration. Throws `XlRefusal` if Sojourn cannot take it over. */
export function parseXlDisk(text: string): XlDisk {
  const { target = "", format = "", vdev = "", access = "", isCdrom, rest } = fieldsOf(text);
  refuseBackEnd(rest);
  if (!VDEV.test(vdev))
    throw new XlRefusal(
      `the disk "${text}" without a name such as xvda cannot be used`,
      "add vdev=xvda, or the name that the guest uses",
    );
  const disk = {
    vdev,
    path: target,
    isCdrom,
    isReadOnly: /^ro?$/.test(access),
    isQdisk: rest.get("backendtype") === "qdisk",
    keepsSpace: rest.has("no-discard"),
  };
  if (isCdrom) return disk;
  if (!["", "raw"].includes(format))
    throw new XlRefusal(
      `a disk of format ${format}`,
      `${toType`qemu-img convert -O raw ${target} FILE`} converts it to a raw disk`,
    );
  if (!/^(?:|rw?|w|ro)$/.test(access))
    throw new XlRefusal(`the access "${access}" of the disk ${vdev} is not valid`, "write rw or ro");
  if (!target.startsWith("/"))
    throw new XlRefusal(
      `the disk "${text}" without an absolute path cannot be used`,
      "give the absolute path of its file or device",
    );
  return disk;
}

function refuseBackEnd(rest: Fields["rest"]): void {
  if (!DOM0.has(rest.get("backend") ?? ""))
    throw new XlRefusal("a disk of a driver domain is refused", "give the VM a file or a device of dom0");
  const script = rest.get("script");
  if (script !== undefined)
    throw new XlRefusal(
      `the disk script ${script} is not supported`,
      "name the device itself as target, such as /dev/sdb: Sojourn has a script of its own",
    );
  if (rest.get("specification") === "virtio")
    throw new XlRefusal("a virtio disk", "remove `specification`: the guest then gets a Xen PV disk");
  const strange = [...rest.keys()].find((name) => !OF_NO_CONCERN.has(name));
  if (strange !== undefined)
    throw new XlRefusal(`the disk's ${strange} setting is not supported`, "take it out of the disk's line");
}

function fieldsOf(text: string): Fields {
  const fields: Fields = { hasPrefix: false, isCdrom: false, rest: new Map() };
  for (let left = text.trim(); left !== ""; left = left.trimStart()) {
    const [prefix, kind] = PREFIX.exec(left) ?? [];
    if (kind !== undefined) {
      takePrefix(fields, kind);
      left = left.slice(prefix!.length);
      continue;
    }
    const [head, name] = /^([A-Za-z][\w-]*)\s*=\s*/.exec(left) ?? [];
    if (name === "target") {
      fields.target = left.slice(head!.length).replace(/,?\s*$/, "");
      break;
    }
    const comma = left.indexOf(",");
    const part = (comma < 0 ? left : left.slice(0, comma)).trim();
    left = comma < 0 ? "" : left.slice(comma + 1);
    refuseMissingComma(part, NAMES);
    if (name !== undefined) takeNamed(fields, name.toLowerCase(), part.slice(part.indexOf("=") + 1).trim());
    else if (FLAGS.has(part)) takeNamed(fields, part, "");
    else takePositional(fields, part, text);
  }
  return fields;
}

function takePrefix(fields: Fields, kind: string): void {
  fields.hasPrefix = true;
  if (FORMAT_PREFIXES.has(kind)) fields.format = kind;
  if (SCRIPT_PREFIXES.has(kind)) fields.rest.set("script", `block-${kind}`);
}

function takeNamed(fields: Fields, name: string, value: string): void {
  if (name === "format" || name === "vdev" || name === "access") fields[name] = value;
  else if (name === "cdrom" || name === "devtype") fields.isCdrom = name === "cdrom" || value === "cdrom";
  else fields.rest.set(name, value);
}

function takePositional(fields: Fields, part: string, text: string): void {
  if (fields.target === undefined) fields.target = part;
  // The second field is the disk's format. Only an empty CD-ROM drive may leave the format out and have its name
  // there: ",hdc:cdrom,r".
  else if (!fields.hasPrefix && fields.format === undefined && !(fields.target === "" && part.includes(":")))
    fields.format = part;
  else if (fields.vdev === undefined) {
    const [vdev = "", type] = part.split(":");
    fields.vdev = vdev;
    if (type !== undefined) fields.isCdrom = type === "cdrom";
  } else if (fields.access === undefined) fields.access = part;
  else throw new XlRefusal(`"${part}" in the disk "${text}" is not expected`, "take it out");
}
