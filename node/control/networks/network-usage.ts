/** Finds the VMs of this host, and the replicas that it keeps, on each network. */

import { quietly } from "../../../protocol/errors.ts";
import { cardsOn, type NetworkDefinition } from "../../../protocol/networks/records.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { cardsOf, type NetworkCard } from "../../hypervisors/cards.ts";

/** A card of a VM. `name` is the VM's. `isRunning`: a guest runs with this card. */
export type UsedCard = NetworkCard & { name: string; isRunning: boolean };

/** The cards of this host's VMs, and what the cards of its replicas are connected to. */
export type Usage = { cards: readonly UsedCard[]; ofReplicas: ReadonlySet<string> };

export class NetworkUsage {
  readonly #metadata: Pick<Metadata, "domains" | "points">;
  readonly #self: string;
  /** The cards in each VM's settings. They are kept because reading the settings takes long. */
  #parsed = new Map<string, readonly NetworkCard[]>();
  #counted: Promise<Usage> | undefined;

  constructor(metadata: Pick<Metadata, "domains" | "points">, self: string) {
    this.#metadata = metadata;
    this.#self = self;
  }

  /** Returns the last count, or counts anew after `forget`. */
  read(): Promise<Usage> {
    this.#counted ??= this.#count().catch((error: unknown) => {
      this.forget();
      throw error;
    });
    return this.#counted;
  }

  forget(): void {
    this.#counted = undefined;
  }

  async #count(): Promise<Usage> {
    const replicated = new Set((await this.#metadata.points.list()).map(({ domain }) => domain));
    const parsed = new Map<string, readonly NetworkCard[]>();
    const usage = { cards: [] as UsedCard[], ofReplicas: new Set<string>() };
    for (const domain of await this.#metadata.domains.list()) {
      const { id, name, owner, state, config } = domain;
      if (state === "gone" || (owner !== this.#self && !replicated.has(id))) continue;
      parsed.set(config, this.#parsed.get(config) ?? validCardsOf(domain));
      for (const card of parsed.get(config)!) {
        if (owner !== this.#self) usage.ofReplicas.add(card.network);
        else usage.cards.push({ ...card, name, isRunning: state === "running" && !card.isForNextBoot });
      }
    }
    this.#parsed = parsed;
    return usage;
  }
}

/** Returns the part of the usage that is on one network. */
export function usageOn(
  { cards, ofReplicas }: Usage,
  definition: NetworkDefinition,
): { cards: UsedCard[]; hasReplicas: boolean } {
  const names = cardsOn(definition);
  return {
    cards: cards.filter(({ network }) => names.includes(network)),
    hasReplicas: names.some((name) => ofReplicas.has(name)),
  };
}

/** Returns what the VM's cards are connected to, such as `bridge:office`. */
export function cardNetworksOf(domain: Pick<DomainRecord, "hypervisor" | "config">): string[] {
  return validCardsOf(domain).map(({ network }) => network);
}

/** Invalid settings have no cards. Such a VM cannot start, and must not keep other VMs' networks from being set up. */
export function validCardsOf(domain: Pick<DomainRecord, "hypervisor" | "config">): NetworkCard[] {
  return quietly(() => cardsOf(domain)) ?? [];
}
