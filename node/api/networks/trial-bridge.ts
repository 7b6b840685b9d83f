/** Keeps a test boot, which has its VM's addresses, off every bridge that leads into one of the VM's networks. */

import { quietly } from "../../../protocol/errors.ts";
import { cardsOn, type Lan, type NetworkView } from "../../../protocol/networks/records.ts";
import { overlap } from "../../../protocol/networks/subnets.ts";
import { lanAt } from "../../control/networks/host/bridges.ts";
import { cardNetworksOf } from "../../control/networks/network-usage.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";

/** Throws TRIAL_REFUSED. */
export async function refuseJoinedBridge(deps: ApiDeps, id: string, bridge: string): Promise<void> {
  const record = await deps.metadata.domains.get(id);
  if (record === undefined) return;
  const cards = cardNetworksOf(record);
  // The data process refuses the VM's own bridge.
  if (cards.includes(`bridge:${bridge}`)) return;
  const here = quietly(() => lanAt(bridge));
  const hasDomain = ({ definition, parts }: NetworkView): boolean =>
    [...cardsOn(definition), ...parts.flatMap(({ lan }) => (lan ? `bridge:${lan.bridge}` : []))].some(
      (card) => cards.includes(card),
    );
  const hasBridge = ({ definition, parts }: NetworkView): boolean =>
    definition.name === bridge ||
    parts.some(
      ({ host, lan }) =>
        lan &&
        (host === deps.self ? lan.bridge === bridge : !definition.libvirt && here && mayBeSame(lan, here)),
    );
  const joined = deps.networks.all().find((network) => hasDomain(network) && hasBridge(network));
  if (joined === undefined) return;
  throw new NodeError("TRIAL_REFUSED", {
    domain: record.name,
    host: deps.hostName,
    reason: `${bridge} and the VM are both in the LAN of the network ${joined.definition.name}, and a second guest with the VM's addresses would take its traffic`,
    remedy: "name a bridge that is isolated from the VM's networks",
  });
}

/** A host may be in a network's LAN without being tied to it. */
function mayBeSame(one: Lan, other: Lan): boolean {
  const isShared = one.subnets.some((subnet) => other.subnets.some((each) => overlap(subnet, each)));
  return isShared && (one.router === undefined || other.router === undefined || one.router === other.router);
}
