/**
 * Decides which networks of this host an arriving VM may join. The administrator of the other host has written the VM's
 * settings, but the bridges, interfaces and sockets that they name are this host's.
 */

import type { DomainDescription } from "../../../../protocol/messages.ts";
import type { Generation } from "../../../../protocol/units.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import { ALLOWED_BY_DEFAULT, isNetworkAllowed } from "../../../config/networks-allowed.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { HypervisorKind } from "../../../hypervisors/hypervisor.ts";
import { parseLibvirtConfig } from "../../../hypervisors/libvirt/config.ts";
import { cardNetworksOf } from "../../../hypervisors/libvirt/domain-xml.ts";
import { snapshotMachines } from "../../../hypervisors/libvirt/snapshots.ts";
import { parseXml } from "../../../hypervisors/libvirt/xml.ts";
import { parseQemuConfig } from "../../../hypervisors/qemu/config.ts";
import { networkOf, parseXenConfig } from "../../../hypervisors/xen/config.ts";
import type { ControlSide } from "../../../ipc/control-side.ts";

export type ArrivingNetworksDeps = {
  metadata: Pick<Metadata, "domains">;
  control: Pick<ControlSide, "doubtOfArrival">;
  self: string;
  hostName: string;
  /** This host's setting `migration.networksAllowed`: the networks that any arriving VM may join. */
  networksAllowed?: readonly string[];
};

/**
 * Throws NETWORK_NOT_ALLOWED if the VM has a network that it may not join on this host, and HYPERVISOR_UNSUPPORTED if
 * this host cannot tell which networks the VM has. It may join the networks in this host's list, and those that other
 * VMs of this host use. If `source` proves that it has this VM, the VM may also join the networks that it had when it
 * last ran here.
 */
export async function refuseNetworks(
  { metadata, control, self, hostName, networksAllowed = ALLOWED_BY_DEFAULT }: ArrivingNetworksDeps,
  { domain, generation, source }: { domain: DomainDescription; generation: Generation; source: string },
): Promise<void> {
  const { hypervisor } = domain;
  const networks = networksOf(domain);
  if (networks === undefined) throw new NodeError("HYPERVISOR_UNSUPPORTED", { host: hostName, hypervisor });
  let refused = networks.filter((network) => !isNetworkAllowed(network, networksAllowed));
  if (refused.length === 0) return;
  const known = await metadata.domains.list();
  const networksOfKnown = (each: DomainDescription): string[] => networksOf(each) ?? [];
  const used = new Set(known.filter(({ owner }) => owner === self).flatMap(networksOfKnown));
  refused = refused.filter((network) => !used.has(network));
  const before = new Set(known.filter(({ id }) => id === domain.id).flatMap(networksOfKnown));
  if (refused.some((network) => before.has(network))) {
    const unprovedReason = await control.doubtOfArrival(domain.id, { owner: source, generation });
    if (unprovedReason === undefined) refused = refused.filter((network) => !before.has(network));
  }
  if (refused.length === 0) return;
  const facts = { domain: domain.name, host: hostName, networks: refused };
  throw new NodeError("NETWORK_NOT_ALLOWED", { ...facts, allowed: [...networksAllowed, ...refused] });
}

/** For each hypervisor: the networks that a VM's settings name. */
const NETWORKS: Readonly<Record<HypervisorKind, (config: string) => string[]>> = {
  qemu: (config) =>
    parseQemuConfig(config).nics.map(({ backend }) => {
      if (backend.type === "user") return "user";
      if (backend.type === "tap") return `tap:${backend.interface}`;
      return backend.type === "bridge" ? `bridge:${backend.bridge}` : `stream:${backend.path}`;
    }),
  libvirt: (config) => {
    // From its next start on, or in a snapshot, the VM may have other networks.
    const { xml, definition } = parseLibvirtConfig(config);
    const machines = [xml, definition, ...snapshotMachines(config)].filter((text) => text !== "");
    return [...new Set(machines.flatMap((text) => cardNetworksOf(parseXml(text))))];
  },
  wasm: () => [],
  xen: (config) =>
    parseXenConfig(config).vifs.flatMap(({ vifname, ...card }) => [
      networkOf(card),
      ...(vifname === undefined ? [] : [`vif:${vifname}`]),
    ]),
};

/**
 * Returns the networks to which the VM's network cards are connected, in the form that `migration.networksAllowed` has.
 * Undefined for a hypervisor that this version does not know.
 */
function networksOf({
  hypervisor,
  config,
}: Pick<DomainDescription, "hypervisor" | "config">): string[] | undefined {
  const isKnown = (kind: string): kind is HypervisorKind => Object.hasOwn(NETWORKS, kind);
  return isKnown(hypervisor) ? NETWORKS[hypervisor](config) : undefined;
}
