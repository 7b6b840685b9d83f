/** Finds a VM's network cards in its settings. */

import type { DomainDescription } from "../../protocol/messages.ts";
import { plainMac } from "../system/mac-address.ts";
import type { HypervisorKind } from "./hypervisor.ts";
import { parseLibvirtConfig } from "./libvirt/config.ts";
import { cardNetworksOf } from "./libvirt/domain-xml.ts";
import { attributeAt, elementsAt, parseXml } from "./libvirt/xml.ts";
import { parseQemuConfig } from "./qemu/config.ts";
import { parseXenConfig } from "./xen/config.ts";

/** `network` has the form of `migration.networksAllowed`, such as `bridge:br0` or `network:default`. */
export type NetworkCard = {
  mac: string;
  network: string;
  /** Set if the card is an isolated port of its bridge. `uuid` names the VM in libvirt. */
  isolated?: { uuid: string };
  /** The running guest does not have this card. */
  isForNextBoot?: true;
};

/** The first byte must be even. An odd one marks a multicast address, which is invalid as a source. */
const MAC = /^[\da-f][02468ace](:[\da-f]{2}){5}$/;

const CARDS: Readonly<Record<HypervisorKind, (config: string) => NetworkCard[]>> = {
  qemu: (config) =>
    parseQemuConfig(config).nics.flatMap(({ mac, backend }) =>
      backend.type === "bridge" ? [{ mac, network: `bridge:${backend.bridge}` }] : [],
    ),
  libvirt: (config) => {
    const { uuid, xml, definition } = parseLibvirtConfig(config);
    // `xml` describes the running guest, and `definition` the guest of the next start.
    const [present = [], next = []] = [xml, definition]
      .filter((text) => text !== "")
      .map((text) => libvirtCardsOf(text, uuid));
    const added = next.filter(
      (card) => !present.some(({ mac, network }) => mac === card.mac && network === card.network),
    );
    return [...present, ...added.map((card) => ({ ...card, isForNextBoot: true as const }))];
  },
  wasm: () => [],
  xen: (config) =>
    parseXenConfig(config).vifs.map(({ mac, bridge }) => ({ mac, network: `bridge:${bridge}` })),
};

/**
 * Returns the cards that are connected to a bridge, or to a network of libvirt. Returns none for a hypervisor that this
 * version does not know. Throws if the settings are invalid.
 */
export function cardsOf({
  hypervisor,
  config,
}: Pick<DomainDescription, "hypervisor" | "config">): NetworkCard[] {
  const cards = Object.hasOwn(CARDS, hypervisor) ? CARDS[hypervisor as HypervisorKind](config) : [];
  const valid = cards.filter(({ mac, network }) => MAC.test(mac) && network !== "user");
  return [...new Map(valid.map((card) => [`${card.mac} ${card.network}`, card])).values()];
}

function libvirtCardsOf(text: string, uuid: string): NetworkCard[] {
  const domain = parseXml(text);
  const networks = cardNetworksOf(domain);
  return elementsAt(domain, "devices", "interface").map((card, index) => ({
    mac: plainMac(attributeAt(card, "address", "mac")),
    network: networks[index]!,
    ...(attributeAt(card, "isolated", "port") === "yes" && { isolated: { uuid } }),
  }));
}
