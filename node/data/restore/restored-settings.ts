/** Turns the settings in a backup into those of the VM that is restored from it. */

import { randomBytes } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import type { HypervisorKind } from "../../hypervisors/hypervisor.ts";
import { restoredLibvirtSettings } from "../../hypervisors/libvirt/restored-domain.ts";

/**
 * `present`: the settings of the VM that is overwritten. `isClone`: the new VM may run beside the one that was backed
 * up. `isSuccessor`: it takes that VM's place.
 */
export type RestoredAs = {
  name: string;
  present: string | undefined;
  isClone: boolean;
  isSuccessor?: boolean;
};

type Settings = Record<string, unknown>;

const CHANGES: Record<HypervisorKind, (config: string, as: RestoredAs) => string> = {
  wasm: (config) => config,
  // `qmp` and `nodes` name the QEMU of another program. Sojourn starts a restored VM itself.
  qemu: (config) => changed(config, ({ qmp: _qmp, nodes: _nodes, ...settings }) => settings),
  libvirt: restoredLibvirtSettings,
  xen: (config, { isClone }) => (isClone ? changed(config, asXenClone) : config),
};

const MAC_ADDRESS = /(?<![\da-f:])((?:[\da-f]{2}:){3})(?:[\da-f]{2}:){2}[\da-f]{2}(?![\da-f:])/gi;

/** Returns the settings, and notes for the user. The hypervisor must be one of this host. */
export function restoredSettings(
  { hypervisor, config: saved }: { hypervisor: string; config: string },
  as: RestoredAs,
): { config: string; notes: string[] } {
  const config = CHANGES[hypervisor as HypervisorKind](saved, as);
  if (!as.isClone) return { config, notes: [] };
  // Give the clone new MAC addresses: two cards with the same one would take each other's traffic.
  const addresses = new Map<string, string>();
  const unique = config.replaceAll(MAC_ADDRESS, (address, vendor: string) => {
    const old = address.toLowerCase();
    const own = [...randomBytes(3)].map((byte) => byte.toString(16).padStart(2, "0")).join(":");
    if (!addresses.has(old)) addresses.set(old, `${vendor.toLowerCase()}${own}`);
    return addresses.get(old)!;
  });
  const note = `the original VM still exists, so the network cards of ${as.name} get new MAC addresses; a fixed IP address in the guest stays the same`;
  return { config: unique, notes: addresses.size > 0 ? [note] : [] };
}

/** A host can have only one network device of each name, and one VM of each UUID. */
function asXenClone({ vifs, uuid: _uuid, ...settings }: Settings): Settings {
  if (!Array.isArray(vifs)) return settings;
  return { ...settings, vifs: (vifs as Settings[]).map(({ vifname: _name, ...vif }) => vif) };
}

/** Returns `config` as it was if `change` changes nothing. */
function changed(config: string, change: (settings: Settings) => Settings): string {
  const before = JSON.parse(config.trim() || "{}") as Settings;
  const after = change(before);
  return isDeepStrictEqual(before, after) ? config : JSON.stringify(after);
}
