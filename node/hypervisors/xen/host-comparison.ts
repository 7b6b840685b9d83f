/**
 * Compares the host of a running VM with the one to which it is to migrate, before anything is copied. Xen and xl would
 * notice most differences only at the end of the memory's copy, and some not at all.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import type { HostDifference } from "../../ipc/data-side.ts";
import { formatSize } from "../../system/sizes.ts";
import type { DomainSpec } from "../hypervisor.ts";
import { parseXenConfig, type XenConfig, type XenHostOptions } from "./config.ts";
import { neededXenBytes } from "./needed-memory.ts";
import { type CpuWords, cpuWordsOf, missingFeatures, offeredPart, vendorOf } from "./processor-features.ts";
import { parseRunningConfig } from "./running-config.ts";
import { unappliedVlans } from "./vlan-scripts.ts";
import { isOlder, isTooNew, newerSettings, olderXenText } from "./xen-versions.ts";
import type { Xl } from "./xl.ts";

const NETWORK_FOLDER = "/sys/class/net";
const FEATURES_SHOWN_MAX = 16;
/** A guest that has reached its target may occupy this much more, for firmware and Xen's own pages. */
const BALLOON_SLACK_BYTES = 8 << 20;

/** The memory that a guest is told to have, as by `xl mem-set`, and the memory that it occupies. */
const Balloon = z.object({ targetBytes: z.int().min(0), presentBytes: z.int().min(0) });
type Balloon = z.infer<typeof Balloon>;

/**
 * The things that a running VM needs from a host besides its settings. A field is missing if the VM's present host
 * could not find it out.
 */
const Needs = z.object({
  /** The source's Xen version, such as 4.17. The destination must be able to read its stream. */
  xen: z
    .string()
    .regex(/^\d{1,4}\.\d{1,4}$/)
    .optional(),
  processor: z.record(z.string().max(20), z.string().regex(/^[\da-f]{8}$/)).optional(),
  /** True to refuse a CPU with fewer features. Absent with `--force-cpu`, or if the source runs version 0.4.0. */
  isStrict: z.boolean().optional(),
  isOff: z.boolean().optional(),
  balloon: Balloon.optional(),
});

type HostXl = Pick<Xl, "info" | "cpuPolicy">;

type Here = { xl: HostXl; networkFolder?: string };

/** A VM that is off needs nothing beyond its settings. */
export const NEEDS_WHEN_OFF = JSON.stringify({ isOff: true });

export async function needsOf(
  xl: HostXl,
  domid: number,
  {
    type = "hvm",
    forceCpu = false,
    balloon,
  }: { type?: XenConfig["type"]; forceCpu?: boolean; balloon?: Balloon | undefined } = {},
): Promise<string> {
  const [xen, seen, offered] = await Promise.all([versionOf(xl), xl.cpuPolicy(domid), xl.cpuPolicy()]);
  const needs: z.infer<typeof Needs> = {
    ...(xen && { xen }),
    processor: offeredPart(cpuWordsOf(seen, /./), possibleIn(offered, type)),
    ...(!forceCpu && { isStrict: true }),
    balloon,
  };
  return JSON.stringify(needs);
}

/** Undefined if xl cannot tell. */
export async function balloonOf(
  xl: Pick<Xl, "configOf" | "memoryBytes">,
  domid: number,
): Promise<Balloon | undefined> {
  try {
    const [config, presentBytes] = await Promise.all([xl.configOf(domid), xl.memoryBytes(domid)]);
    return Balloon.parse({
      targetBytes: parseRunningConfig(config).b_info.target_memkb * 1024,
      presentBytes,
    });
  } catch {
    return undefined;
  }
}

/** Finds out whether Xen would run out of memory for the guest. */
export function memoryDifferences(
  domain: Pick<DomainSpec, "config" | "memoryBytes">,
  needs: string,
  freeBytes = Infinity,
): HostDifference[] {
  const { balloon, isOff } = Needs.parse(JSON.parse(needs));
  if (isOff) return [];
  if (balloon !== undefined && balloon.presentBytes > balloon.targetBytes + BALLOON_SLACK_BYTES) {
    const text = `its Xen would allow the guest only its target of ${formatSize(balloon.targetBytes)}, and the guest still has ${formatSize(balloon.presentBytes)} (wait for its balloon, or raise the target with \`xl mem-set\`)`;
    return [{ text, isFatal: true }];
  }
  const neededBytes = neededXenBytes(domain, balloon?.targetBytes);
  // The migration itself refuses a host that lacks even the VM's `memoryBytes`, with DESTINATION_MEMORY.
  if (freeBytes >= neededBytes || freeBytes < domain.memoryBytes) return [];
  const text = `it has ${formatSize(freeBytes)} of memory free, and the guest needs ${formatSize(neededBytes)} with its balloon and Xen's tables`;
  return [{ text, isFatal: true }];
}

/** Returns all CPU features that a host can offer to a guest of this type. */
function possibleIn(policies: string, type: XenConfig["type"]): CpuWords {
  return cpuWordsOf(policies, type === "pv" ? /^PV Max$/ : /^HVM Max$/);
}

/**
 * Returns what the VM needs and this host does not have. `needs`: the text from `needsOf` on the VM's present host.
 * That host may be wrong, so the text is checked.
 */
export async function differencesHere(
  { host, ...here }: Here & { host: XenHostOptions },
  { config: text }: Pick<DomainSpec, "config">,
  needs: string,
): Promise<HostDifference[]> {
  const { xen: theirs, processor = {}, isStrict = false, isOff } = Needs.parse(JSON.parse(needs));
  const config = parseXenConfig(text);
  const obstacles = await bootObstacles(here, config);
  if (isOff) return obstacles;
  const [ours, policies] = await Promise.all([versionOf(here.xl), here.xl.cpuPolicy()]);
  const lack = processorLack(processor, possibleIn(policies, config.type));
  const remedy =
    "move the VM while it is off, boot it after `set --cpu-common`, or take the risk with `migrate --force-cpu`";
  return [
    ...obstacles,
    ...(lack === undefined ? [] : [{ text: isStrict ? `${lack} (${remedy})` : lack, isFatal: isStrict }]),
    ...(theirs !== undefined && ours !== undefined && isOlder(ours, theirs)
      ? [warning(olderXenText(ours, theirs))]
      : []),
    ...filesMissing(config, host),
  ];
}

function processorLack(guest: CpuWords, host: CpuWords): string | undefined {
  if (Object.keys(host).length === 0) return undefined;
  const [theirs, ours] = [vendorOf(guest), vendorOf(host)];
  if (theirs !== "" && theirs !== ours)
    return `its processor is ${ours}, and the guest has booted on ${theirs}, so it may crash there`;
  const missing = missingFeatures(guest, host);
  if (missing.length === 0) return undefined;
  const more = missing.splice(FEATURES_SHOWN_MAX).length;
  const names = `${missing.join(", ")}${more === 0 ? "" : ` and ${more} more`}`;
  return `its processor lacks ${names}, which the guest has seen, so it may crash there`;
}

/** Returns what keeps this host from booting the VM as its settings describe it. */
export async function bootObstacles(
  { xl, networkFolder = NETWORK_FOLDER }: Here,
  config: XenConfig,
): Promise<HostDifference[]> {
  const ignored = await settingsIgnored(xl, config);
  return [...bridgesMissing(config, networkFolder), ...ignored.map((text) => ({ text, isFatal: true }))];
}

/** Describes each setting of the VM that this host's xl or its network scripts would ignore. */
export async function settingsIgnored(xl: HostXl, config: XenConfig): Promise<string[]> {
  const newer = newerSettings(config);
  const xen = newer.length === 0 ? undefined : await versionOf(xl);
  const tooNew = newer
    .filter(([setting]) => isTooNew(setting, xen))
    .map(
      ([setting, since]) => `Xen ${xen} would ignore the VM's setting ${setting}, which needs Xen ${since}`,
    );
  return [...tooNew, ...unappliedVlans(config)];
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
 * Finds kernels, initrds and CD images that are missing here and will not be sent as layers. These are only warnings:
 * the guest needs the files only at its next boot.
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
