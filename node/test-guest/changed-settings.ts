/** Changes the settings of a `wasm` VM that is off. */

import { mergedSettings, settingsText } from "../hypervisors/changed-settings.ts";
import { badSpec } from "../hypervisors/errors.ts";
import type { ChangedSettings, DomainSpec, SettingsChange } from "../hypervisors/hypervisor.ts";
import { checkMemoryBytes, parseGuestConfig } from "./config.ts";
import { VBDS_MAX } from "./layout.ts";

/** See `Hypervisor.changeSettings`. */
export function changedGuestSettings(spec: DomainSpec, change: SettingsChange): ChangedSettings {
  const { cpus, nics, removedNics, formerVbds } = change;
  if (cpus !== undefined && cpus !== 1) throw badSpec("cpus", "the test guest has one processor");
  if (nics.length + removedNics.length > 0) throw badSpec("nics", "the test guest has no network cards");
  if (spec.vbds.length > VBDS_MAX) throw badSpec("vbds", `the test guest has at most ${VBDS_MAX}`);
  checkMemoryBytes(spec.memoryBytes);
  const settings = mergedSettings(spec.config, change);
  const { imageVbds } = parseGuestConfig(JSON.stringify(settings));
  if (imageVbds.length > 0) {
    const kept = spec.vbds.filter(({ name }, index) => imageVbds.includes(formerVbds[index] ?? name));
    settings.imageVbds = kept.map(({ name }) => name);
  }
  return { config: settingsText(settings, spec.config), notes: [] };
}
