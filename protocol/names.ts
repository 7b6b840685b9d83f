/**
 * Checks names that come from other hosts. Every released version makes only names that pass these checks, so a name
 * from an honest host is never refused.
 */

import { NAME_LENGTH_MAX } from "./limits.ts";
import { isName } from "./wire/fields.ts";

/** The characters of names that become parts of paths, tables and command lines. */
export const PLAIN_NAME = /^[A-Za-z0-9][A-Za-z0-9._-]*$/;
/** The prefix of every host's libp2p peer id. */
const ID_BEGINS = "12D3KooW";

/** Whether a VM, a disk or a token may have this name. */
export function isPlainName(name: string): boolean {
  return name.length <= NAME_LENGTH_MAX && PLAIN_NAME.test(name);
}

/** Returns a name that resembles this one, and that every hypervisor's VM may have. */
export function nameLike(name: string): string {
  const plain = name
    .normalize("NFKD")
    .toLowerCase()
    .replace(/\p{M}/gu, "")
    .replaceAll("ß", "ss")
    .replace(/[^a-z0-9._]+/g, "-");
  const begun = /^[a-z]/.test(plain) ? plain : `vm-${plain}`;
  return begun
    .slice(0, 60)
    .replace(/-+/g, "-")
    .replace(/[-._]+$/, "");
}

/** Returns the VM's name, or its id if the name breaks the rules of `isPlainName`. */
export function domainNameOrId(id: string, name: string): string {
  return isPlainName(name) ? name : id;
}

/**
 * Returns the name under which users see and type a host. A host may have nearly any name, also with blanks or in any
 * script. But a name that would look like another host's id, or like a command in one of our messages, is replaced by
 * the host's own id.
 */
export function hostNameOrId(id: string, name: string): string {
  return !isName(name) || name.includes("`") || name.startsWith(ID_BEGINS) ? id : name;
}

/**
 * Minimum length of an id prefix in commands that change something; Sojourn prints ids at this length. A shorter prefix
 * could be a mistyped name: `destroy d8` would stop a VM whose id happens to start with `d8`.
 */
export const ID_BEGINNING_MIN = 8;
