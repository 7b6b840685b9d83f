/** Counts the VMs of this host, and the replicas that it keeps, on each network. */

import { quietly } from "../../../protocol/errors.ts";
import { cardsOn, type NetworkDefinition, type Part } from "../../../protocol/networks/records.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { cardsOf } from "../../hypervisors/cards.ts";

export type Usage = (definition: NetworkDefinition) => Pick<Part, "domains" | "wantsLinks">;

export class NetworkUsage {
  readonly #metadata: Pick<Metadata, "domains" | "points">;
  readonly #self: string;
  /** The networks that each VM's settings name. They are kept because reading the settings takes long. */
  #named = new Map<string, readonly string[]>();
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
    const named = new Map<string, readonly string[]>();
    const users = (await this.#metadata.domains.list())
      .filter(({ id, owner, state }) => state !== "gone" && (owner === this.#self || replicated.has(id)))
      .map((domain) => {
        const networks = this.#named.get(domain.config) ?? cardNetworksOf(domain);
        named.set(domain.config, networks);
        return { networks, isOwn: domain.owner === this.#self };
      });
    this.#named = named;
    return (definition) => {
      const cards = cardsOn(definition);
      const on = users.filter(({ networks }) => networks.some((network) => cards.includes(network)));
      return { domains: on.filter(({ isOwn }) => isOwn).length, wantsLinks: on.length > 0 };
    };
  }
}

/** Returns what the VM's cards are connected to, such as `bridge:office`. Invalid settings name nothing. */
export function cardNetworksOf(domain: Pick<DomainRecord, "hypervisor" | "config">): string[] {
  // Such a VM cannot start, and must not keep the other VMs' networks from being set up.
  return quietly(() => cardsOf(domain).map(({ network }) => network)) ?? [];
}
