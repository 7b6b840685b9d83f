/** Turns a domain's settings into those of a throw-away guest, which must reach nothing that the domain itself uses. */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRecord } from "../../../storage/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { isNetworkAllowed } from "../arriving-networks.ts";
import type { HypervisorKind } from "../hypervisor/hypervisor.ts";
import { parseLibvirtConfig } from "../hypervisor/libvirt/config.ts";
import { trialObstacle } from "../hypervisor/libvirt/trial-xml.ts";
import { parseQemuConfig } from "../hypervisor/qemu/config.ts";
import { standIns } from "../hypervisor/qemu/stand-ins.ts";

export type TrialSettingsParts = { hostName: string; networksAllowed?: readonly string[] };

type Refuse = (reason: string, remedy?: string) => never;
type Change = (config: string, wish: { bridge: string | undefined; refuse: Refuse }) => string;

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
  xen: (_, { refuse }) => refuse("Sojourn cannot have Xen run a second guest of a domain"),
};

/** Throws TRIAL_REFUSED. `bridge`: the bridge that the guest's cards join; without it they lead nowhere. */
export function trialSettings(
  { hostName: host, networksAllowed }: TrialSettingsParts,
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
  return CHANGES[hypervisor as HypervisorKind](config, { bridge, refuse });
}

/** Returns the trial's QEMU settings. Keeps the network cards, because a guest may wait for them when it boots. */
function qemuSettings(text: string, { bridge, refuse }: Parameters<Change>[1]): string {
  const { qmp: _qmp, nodes: _nodes, ...config } = parseQemuConfig(text);
  const args =
    standIns(config.arguments) ?? refuse("its QEMU arguments may name files or devices that the domain uses");
  if (bridge !== undefined && config.nics.length === 0)
    refuse("it has no network card", "leave out --bridge");
  if (config.nics.some(({ backend }) => backend.type === "bridge" && backend.bridge === bridge))
    refuse(
      `the domain itself is on ${bridge}, and a second guest with its addresses would take its traffic`,
      "name a bridge that leads to no network of the domain",
    );
  const backend = bridge === undefined ? { type: "user" } : { type: "bridge", bridge };
  return JSON.stringify({
    ...config,
    arguments: args,
    nics: config.nics.map((nic) => ({ ...nic, backend })),
  });
}
