/** The Xen version that each setting needs. An older xl silently ignores the setting, which changes the guest. */

import { readFileSync } from "node:fs";
import type { XenConfig } from "./config.ts";

/** The newest Xen version whose manual our lists of settings are tested against. */
const NEWEST_KNOWN = "4.20";
/** The first version that reads each setting. */
const SINCE: ReadonlyMap<string, string> = new Map([
  ["smbios", "4.18"],
  ["bootloader_restrict", "4.18"],
  ["bootloader_user", "4.18"],
  ["vlan", "4.19"],
]);

/** Returns the version of the Xen that runs this host, such as 4.17; undefined if there is none. */
export function runningXen(): string | undefined {
  const read = (part: string): string => readFileSync(`/sys/hypervisor/version/${part}`, "latin1").trim();
  try {
    return `${read("major")}.${read("minor")}`;
  } catch {
    return undefined;
  }
}

/** True if Sojourn knows every xl setting of this Xen version. */
export function isKnownXen(xen: string | undefined): boolean {
  return xen !== undefined && !isOlder(NEWEST_KNOWN, xen);
}

/** True if only a later Xen reads this setting. */
export function isTooNew(setting: string, xen: string | undefined): boolean {
  const since = SINCE.get(setting);
  return xen !== undefined && since !== undefined && isOlder(xen, since);
}

/** Returns the VM's settings that older Xen versions ignore, each with the minimum version. */
export function newerSettings({ options, vifs }: XenConfig): [setting: string, since: string][] {
  const used = [options, ...vifs].flatMap((each) => Object.entries(each)).filter(([, value]) => value !== 0);
  return [...SINCE].filter(([setting]) => used.some(([key]) => key === setting));
}

export function olderXenText(ours: string, theirs: string): string {
  return `its Xen is ${ours}, and one older than ${theirs} may be unable to load the VM's memory`;
}

/** Hosts send each other their differences as texts alone. */
export function isOlderXenText(text: string): boolean {
  return text.replaceAll(/\d+\.\d+/g, "N") === olderXenText("N", "N");
}

export function isOlder(version: string, than: string): boolean {
  const [major = 0, minor = 0] = version.split(".").map(Number);
  const [otherMajor = 0, otherMinor = 0] = than.split(".").map(Number);
  return major === otherMajor ? minor < otherMinor : major < otherMajor;
}
