/** Changes the settings of a `xen` VM that is off. */

import { changedCards, mergedSettings, type Settings, settingsText } from "../changed-settings.ts";
import { badSpec } from "../errors.ts";
import type { ChangedSettings, DomainSpec, SettingsChange } from "../hypervisor.ts";
import { parseXenConfig, vdevOf, type XenConfig } from "./config.ts";
import { checkXenSpec } from "./xl-config.ts";

const MIB = 1 << 20;
/** The prefix of Xen's MAC addresses. */
const VENDOR = "00:16:3e";

/** See `Hypervisor.changeSettings`. */
export function changedXenSettings(spec: DomainSpec, change: SettingsChange): ChangedSettings {
  const notes: string[] = [];
  const settings = mergedSettings(spec.config, change);
  if (change.cpus !== undefined) settings.cpus = change.cpus;
  const config = parseXenConfig(JSON.stringify(settings));
  if (change.nics.length > 0 || change.removedNics.length > 0) {
    settings.vifs = changedCards(settings.vifs, change, {
      vendor: VENDOR,
      onBridge: (bridge, card) => ({ ...card, bridge }),
      note: (text) => void notes.push(text),
    });
  }
  Object.assign(settings, changedVdevs(config, change));
  const limits = raisedLimits(config, spec);
  if (Object.keys(limits).length > 0) settings.options = { ...config.options, ...limits };
  const text = settingsText(settings, spec.config);
  parseXenConfig(text);
  checkXenSpec(spec);
  return { config: text, notes };
}

/**
 * The guest knows its disks by their names, such as `xvdb`. So the remaining disks keep their names, and a new disk
 * gets a name that no other disk or drive has.
 */
function changedVdevs(config: XenConfig, { vbdsBefore, formerVbds }: SettingsChange): Settings {
  const isSame =
    formerVbds.length === vbdsBefore.length && formerVbds.every((name, index) => name === vbdsBefore[index]);
  if (isSame) return {};
  const kept = formerVbds.map((name) =>
    name === undefined ? undefined : vdevOf(config, vbdsBefore.indexOf(name)),
  );
  const present = [...kept, ...(config.cdroms ?? []).map(({ vdev }) => vdev)];
  // Linux treats `xvda` and `hda` as the same name, so use each letter only once.
  const letters = new Set(present.flatMap((vdev) => (vdev === undefined ? [] : [letterOf(vdev)])));
  const vdevs = kept.map((vdev) => {
    if (vdev !== undefined) return vdev;
    const letter = [..."abcdefghijklmnopqrstuvwxyz"].find((each) => !letters.has(each));
    if (letter === undefined) throw badSpec("vbds", "no device name (xvd…) is left for another disk");
    letters.add(letter);
    return `xvd${letter}`;
  });
  const { readOnly, noDiscard } = config;
  // A new disk may have the name of a removed one, and must not get its limits.
  const ofKept = (vdev: string): boolean => kept.includes(vdev);
  return {
    vdevs,
    ...(readOnly && { readOnly: readOnly.filter(ofKept) }),
    ...(noDiscard && { noDiscard: noDiscard.filter(ofKept) }),
  };
}

function letterOf(vdev: string): string {
  return vdev.replace(/^(?:xvd|hd|sd)/, "").replace(/\d+$/, "");
}

/** Raises `maxmem` and `maxvcpus` if needed, because Xen refuses a VM whose memory or processors exceed them. */
function raisedLimits({ cpus, options }: XenConfig, { memoryBytes }: DomainSpec): Settings {
  const { maxmem, maxvcpus } = options;
  return {
    ...(maxmem !== undefined && maxmem * MIB < memoryBytes && { maxmem: memoryBytes / MIB }),
    ...(maxvcpus !== undefined && maxvcpus < cpus && { maxvcpus: cpus }),
  };
}
