/** Knows the network cards of the guests that are on this host, or on their way here. */

import { messageOf } from "../../../protocol/errors.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { cardsOf, type NetworkCard } from "../../hypervisors/cards.ts";
import type { Claim } from "../../switch/orders.ts";
import type { Log } from "../../system/log.ts";

export type GuestCardsDeps = { self: string; metadata: Pick<Metadata, "domains">; log: Log };
export type DomainSettings = Pick<DomainRecord, "id" | "hypervisor" | "config">;

/** A VM's parsed network cards, cached with their `config`: parsing is too slow while a guest is paused. */
type Cards = { config: string; cards: readonly NetworkCard[] };

export class GuestCards {
  readonly #deps: GuestCardsDeps;
  readonly #present = new Map<string, Cards & { generation: number }>();
  readonly #arriving = new Map<string, Cards>();
  /** Records are read one at a time, so that an older one never replaces a newer one. */
  readonly #queue = new SerialQueue();

  constructor(deps: GuestCardsDeps) {
    this.#deps = deps;
  }

  /** Reads the records of all VMs. */
  load(): Promise<void> {
    return this.#queue.run(async () => {
      const records = await this.#deps.metadata.domains.list();
      this.#present.clear();
      for (const record of records) if (this.#isHere(record)) this.#note(record);
    });
  }

  /** Reads one VM's record again. `isStarting`: its guest is about to run, although the record does not say so yet. */
  update(id: string, { isStarting = false } = {}): Promise<void> {
    return this.#queue.run(async () => {
      const record = await this.#deps.metadata.domains.get(id);
      const isOwn = record?.owner === this.#deps.self;
      if (record !== undefined && (this.#isHere(record) || (isStarting && isOwn))) this.#note(record);
      else this.#present.delete(id);
    });
  }

  /** Notes a VM that migrates to this host, and returns its cards. */
  expect(domain: DomainSettings): readonly NetworkCard[] {
    const known = this.#cardsOf(domain);
    this.#arriving.set(domain.id, known);
    return known.cards;
  }

  stopExpecting(id: string): void {
    this.#arriving.delete(id);
  }

  /** Returns the claims (MAC addresses) of this host's guests on the network that has one of these names. */
  claimsOn(cardNetworks: readonly string[]): Claim[] {
    return [...this.#present].flatMap(([domain, { generation, cards }]) =>
      cards
        .filter(({ network }) => cardNetworks.includes(network))
        .map(({ mac }) => ({ mac: Number.parseInt(mac.replaceAll(":", ""), 16), domain, generation })),
    );
  }

  /** True if a guest that is here, or on its way here, has a card on that network. */
  isInUse(cardNetworks: readonly string[]): boolean {
    return [...this.#present.values(), ...this.#arriving.values()].some(({ cards }) =>
      cards.some(({ network }) => cardNetworks.includes(network)),
    );
  }

  #isHere({ owner, state }: DomainRecord): boolean {
    return owner === this.#deps.self && (state === "running" || state === "suspended");
  }

  #note(record: DomainRecord): void {
    this.#present.set(record.id, { ...this.#cardsOf(record), generation: record.generation });
    this.#arriving.delete(record.id);
  }

  #cardsOf(domain: DomainSettings): Cards {
    const { id, config } = domain;
    const known = [this.#present.get(id), this.#arriving.get(id)].find((each) => each?.config === config);
    try {
      return { config, cards: known?.cards ?? cardsOf(domain) };
    } catch (error) {
      this.#deps.log.warn("the network cards of a VM are unknown", { domain: id, reason: messageOf(error) });
      return { config, cards: [] };
    }
  }
}
