/** Turns a VM's settings into those of a test boot's guest, which must reach nothing that the VM itself uses. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { isNetworkAllowed } from "../../config/networks-allowed.ts";
import { NodeError } from "../../errors/errors.ts";
import type { HypervisorKind } from "../../hypervisors/hypervisor.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import { parseLibvirtConfig } from "../../hypervisors/libvirt/config.ts";
import { trialObstacle } from "../../hypervisors/libvirt/trial-xml.ts";
import { parseQemuConfig } from "../../hypervisors/qemu/config.ts";
import { standIns } from "../../hypervisors/qemu/stand-ins.ts";
import { parseXenConfig } from "../../hypervisors/xen/config.ts";
import { NO_NETWORK } from "../../hypervisors/xen/trial-guest.ts";

export type TrialSettingsDeps = { hostName: string; networksAllowed?: readonly string[] };

type Refuse = (reason: string, remedy?: string) => never;
type Change = (config: string, request: { bridge: string | undefined; refuse: Refuse }) => string;

const CHANGES: Record<HypervisorKind, Change> = {
  wasm: (config, { bridge, refuse }) =>
    bridge === undefined ? config : refuse("the test guest has no network card", "leave out --bridge"),
  qemu: qemuSettings,
  // Only check the XML here. `LibvirtTrialGuest` rewrites it later, when it has chosen the guest's files.
  libvirt: (config, { bridge, refuse }) => {
    const { definition, xml } = parseLibvirtConfig(config);
    const obstacle = trialObstacle(definition || xml, bridge);
    return obstacle === undefined ? config : refuse(obstacle);
  },
  xen: xenSettings,
};

/** Throws TRIAL_REFUSED. `bridge`: the bridge that the guest's cards join; without it they lead nowhere. */
export function trialSettings(
  { hostName: host, networksAllowed }: TrialSettingsDeps,
  { name, hypervisor, config }: Pick<DomainRecord, "name" | "hypervisor" | "config">,
  bridge?: string,
): string {
  const byHand = `${toType`sojourn backup ${name} --to FOLDER`} on ${host} writes its disks to files, which you can boot`;
  const refuse: Refuse = (reason, remedy = byHand) => {
    throw new NodeError("TRIAL_REFUSED", { domain: name, host, reason, remedy });
  };
  if (!Object.hasOwn(CHANGES, hypervisor))
    throw new NodeError("HYPERVISOR_UNSUPPORTED", { host, hypervisor });
  if (bridge !== undefined && !isNetworkAllowed(`bridge:${bridge}`, networksAllowed))
    refuse(
      `guests may not join the bridge ${bridge} there`,
      `add "bridge:${bridge}" to migration.networksAllowed on ${host}`,
    );
  return CHANGES[hypervisor as HypervisorKind](traitsOf(hypervisor).withNewGenerationId(config), {
    bridge,
    refuse,
  });
}

/** Returns the test boot's QEMU settings. Keeps the network cards, because a guest may wait for them when it boots. */
function qemuSettings(text: string, { bridge, refuse }: Parameters<Change>[1]): string {
  const { qmp: _qmp, nodes: _nodes, ...config } = parseQemuConfig(text);
  const args =
    standIns(config.arguments) ?? refuse("its QEMU arguments may name files or devices that the VM uses");
  const bridges = config.nics.map(({ backend }) => (backend.type === "bridge" ? backend.bridge : undefined));
  refuseBridge(bridges, { bridge, refuse });
  const backend = bridge === undefined ? { type: "user" } : { type: "bridge", bridge };
  return JSON.stringify({
    ...config,
    arguments: args,
    nics: config.nics.map((nic) => ({ ...nic, backend })),
  });
}

/**
 * Returns the test boot's Xen settings. The kernel serves its disks, because a VM's own QEMU needs files to begin with.
 */
function xenSettings(text: string, { bridge, refuse }: Parameters<Change>[1]): string {
  const { vifs, options, uuid: _uuid, ...config } = parseXenConfig(text);
  refuseBridge(
    vifs.map((vif) => vif.bridge),
    { bridge, refuse },
  );
  // Leave the VM's display and the names of its cards free: the VM may be adopted here at any time.
  const { vncdisplay: _display, ...others } = options;
  return JSON.stringify({
    ...config,
    backend: "phy",
    options: { ...others, on_crash: "preserve" },
    vifs: vifs.map(({ vifname: _name, script: _script, ip: _ip, ...vif }) => ({
      ...vif,
      bridge: bridge ?? NO_NETWORK,
    })),
  });
}

/** Throws if the test boot may not use the bridge. `bridges`: the bridge of each of the VM's network cards, if any. */
function refuseBridge(
  bridges: readonly (string | undefined)[],
  { bridge, refuse }: Parameters<Change>[1],
): void {
  if (bridge === undefined) return;
  if (bridges.length === 0) refuse("it has no network card", "leave out --bridge");
  if (bridges.includes(bridge))
    refuse(
      `the VM itself is on ${bridge}, and a second guest with its addresses would take its traffic`,
      "name a bridge that is isolated from the VM's networks",
    );
}
