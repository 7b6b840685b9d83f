/** Changes the settings of a `qemu` VM that is off. */

import { changedCards, mergedSettings, settingsText } from "../changed-settings.ts";
import type { ChangedSettings, DomainSpec, SettingsChange } from "../hypervisor.ts";
import { checkQemuSpec } from "./command-line.ts";
import { parseQemuConfig } from "./config.ts";

/** The prefix of QEMU's MAC addresses. */
const VENDOR = "52:54:00";

const MOVED_CARDS =
  "its network cards have other PCI addresses now: if the guest names them by address, such as enp0s3, update its network configuration";

/** See `Hypervisor.changeSettings`. */
export function changedQemuSettings(spec: DomainSpec, change: SettingsChange): ChangedSettings {
  const notes: string[] = [];
  const settings = mergedSettings(spec.config, change);
  if (change.cpus !== undefined) settings.cpus = change.cpus;
  if (change.nics.length > 0 || change.removedNics.length > 0) {
    parseQemuConfig(JSON.stringify(settings));
    settings.nics = changedCards(settings.nics, change, {
      vendor: VENDOR,
      onBridge: (bridge, card) => ({ ...card, backend: { type: "bridge", bridge } }),
      note: (text) => void notes.push(text),
    });
  }
  const config = settingsText(settings, spec.config);
  const after = parseQemuConfig(config);
  checkQemuSpec(spec, after);
  // Each device's place on the bus follows from its order, and the disks come first.
  if (after.nics.length > 0 && spec.vbds.length !== change.vbdsBefore.length) notes.push(MOVED_CARDS);
  return { config, notes };
}
