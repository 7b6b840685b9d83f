/** Finds the VMs of this host that are cut off by their own card, whatever the network's state is. */

import { toType } from "../../../protocol/command-text.ts";
import type { Obstacle, Part } from "../../../protocol/networks/records.ts";
import { isExit } from "../../../protocol/networks/roles.ts";
import { interfaceCalled, tapMacOf } from "../../system/interfaces.ts";
import type { LoosePort } from "./host/bridge-ports.ts";
import type { UsedCard } from "./network-usage.ts";
import { OBSTACLE_LENGTH_MAX } from "./signed-record.ts";

/** A card whose network was removed. */
export type OrphanedCard = UsedCard & { bridge: string };

/** The taps of links are isolated ports too, and a bridge passes no frame between two such ports. */
export function isolation(mac: string, { uuid }: { uuid: string }): Obstacle {
  return {
    reason: `the card ${mac} is an isolated port, which reaches no other host`,
    remedy: `remove <port isolated='yes'/> with ${toType`virsh edit ${uuid}`}, and stop and start the VM`,
  };
}

export function faultOf(card: UsedCard, part: Part, failed: readonly LoosePort[]): Obstacle | undefined {
  if (!card.isRunning) return undefined;
  if (card.isolated && !isExit(part)) return isolation(card.mac, card.isolated);
  const port = failed.find(({ address }) => address === tapMacOf(card.mac));
  if (port === undefined) return undefined;
  return {
    reason: `its port ${port.name} is off the bridge: ${port.reason}`.slice(0, OBSTACLE_LENGTH_MAX),
    remedy: `${toType`sojourn stop ${card.name}`} and ${toType`sojourn start ${card.name}`} make a new one`,
  };
}

/** Returns the cards whose bridge is missing, or whose tap has lost it. `bridges`: those of this host's networks. */
export function orphanedCards(
  cards: readonly UsedCard[],
  { bridges, taps }: { bridges: readonly string[]; taps: readonly Omit<LoosePort, "reason">[] },
): OrphanedCard[] {
  return cards.flatMap((card) => {
    const tap = taps.find(({ address }) => card.isRunning && address === tapMacOf(card.mac));
    if (tap !== undefined) return [{ ...card, bridge: tap.bridge }];
    const bridge = /^bridge:([^.:]+)$/.exec(card.network)?.[1];
    return bridge === undefined || bridges.includes(bridge) || interfaceCalled(bridge)
      ? []
      : [{ ...card, bridge }];
  });
}
