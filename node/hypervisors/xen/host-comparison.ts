/**
 * Compares the host of a running VM with the one to which it is to migrate, before anything is copied. Xen and xl would
 * notice most differences only at the end of the memory's copy, and some not at all.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseXenConfig, type XenConfig, type XenHostOptions } from "./config.ts";
import { cpuWordsOf, missingInstructions } from "./processor-features.ts";
import type { Xl } from "./xl.ts";

const NETWORK_FOLDER = "/sys/class/net";

/**
 * The things that a running VM needs from a host besides its settings. A field is missing if the VM's present host
 * could not find it out.
 */
const Needs = z.object({
  /** The version of the Xen whose stream the next host has to read, such as 4.17. */
  xen: z
    .string()
    .regex(/^\d{1,4}\.\d{1,4}$/)
    .optional(),
  processor: z.record(z.string().max(20), z.string().regex(/^[\da-f]{8}$/)).optional(),
});

type HostXl = Pick<Xl, "info" | "cpuPolicy">;

export async function needsOf(xl: HostXl, domid: number): Promise<string> {
  const [xen, policy] = await Promise.all([versionOf(xl), xl.cpuPolicy(domid)]);
  const needs: z.infer<typeof Needs> = { ...(xen && { xen }), processor: cpuWordsOf(policy, /./) };
  return JSON.stringify(needs);
}

/**
 * Returns what the VM needs and this host does not have. `needs`: the text from `needsOf` on the VM's present host.
 * That host may be wrong, so the text is checked.
 */
export async function differencesHere(
  { xl, host, networkFolder = NETWORK_FOLDER }: { xl: HostXl; host: XenHostOptions; networkFolder?: string },
  { config: text }: Pick<DomainSpec, "config">,
  needs: string,
): Promise<HostDifference[]> {
  const { xen: theirs, processor = {} } = Needs.parse(JSON.parse(needs));
  const config = parseXenConfig(text);
  const [ours, policies] = await Promise.all([versionOf(xl), xl.cpuPolicy()]);
  const possible = cpuWordsOf(policies, config.type === "pv" ? /^PV Max$/ : /^HVM Max$/);
  const missing = Object.keys(possible).length === 0 ? [] : missingInstructions(processor, possible);
  return [
    ...bridgesMissing(config, networkFolder),
    ...(missing.length === 0
      ? []
      : [warning(`its processor lacks ${missing.join(", ")}, which the guest's programs may use`)]),
    ...(theirs !== undefined && ours !== undefined && isOlder(ours, theirs)
      ? [warning(`its Xen is ${ours}, and one older than ${theirs} need not understand the VM's memory`)]
      : []),
    ...filesMissing(config, host),
  ];
}

/**
 * Finds bridges that the VM's network cards use and this host does not have. If a bridge is missing, xl gives up the
 * migration, but only after everything has been copied.
 */
function bridgesMissing({ vifs }: XenConfig, folder: string): HostDifference[] {
  const isThere = (bridge: string): boolean => {
    // For Open vSwitch the setting has the form NAME.VLAN:TRUNKS, and only NAME is the bridge.
    const [name = ""] = bridge.split(/[.:]/);
    // If a host has no bridge `xenbr0`, Xen's network script uses the bridge `eth0` instead. So accept that, too.
    const older = /^xenbr(\d*)$/.exec(name)?.[1];
    const places = [bridge, name, ...(older === undefined ? [] : [join(`eth${older}`, "bridge")])];
    return places.some((place) => existsSync(join(folder, place)));
  };
  const missing = new Set(vifs.map(({ bridge }) => bridge).filter((bridge) => !isThere(bridge)));
  return [...missing].map((bridge) => ({
    text: `it has no bridge ${bridge} for the VM's network card`,
    isFatal: true,
  }));
}

/**
 * Finds a kernel, an initrd and CD-ROM images that neither this host has nor come as layers. These are only
 * warnings: the running guest does not need the files, but its next boot does.
 */
function filesMissing(
  { kernel, initrd, cdroms = [], layers = [] }: XenConfig,
  host: XenHostOptions,
): HostDifference[] {
  const isMissing = (name: string | undefined): name is string =>
    name !== undefined &&
    !existsSync(join(host.kernelFolder, name)) &&
    !layers.some((layer) => "file" in layer && layer.file === name);
  return [
    ...[kernel, initrd]
      .filter(isMissing)
      .map((name) => warning(`it has no ${join(host.kernelFolder, name)}, which the VM's next boot needs`)),
    ...cdroms
      .filter(({ image }) => isMissing(image))
      .map(({ vdev, image }) => warning(`it has no ${image}: the CD-ROM drive ${vdev} will be empty there`)),
  ];
}

function warning(text: string): HostDifference {
  return { text, isFatal: false };
}

async function versionOf(xl: HostXl): Promise<string | undefined> {
  const { xen_major: major, xen_minor: minor } = await xl.info();
  return major === undefined || minor === undefined ? undefined : `${major}.${minor}`;
}

function isOlder(version: string, than: string): boolean {
  const [major = 0, minor = 0] = version.split(".").map(Number);
  const [otherMajor = 0, otherMinor = 0] = than.split(".").map(Number);
  return major === otherMajor ? minor < otherMinor : major < otherMajor;
}
