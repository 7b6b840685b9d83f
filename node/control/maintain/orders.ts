/** Gives, accepts and ends maintenance orders. After an order has started, the host that gave it drives nothing. */

import type { HostRecord, Order } from "../../../protocol/maintain/records.ts";
import {
  hostsLeft,
  isFinished,
  openOrders,
  ordersIn,
  validOrder,
  withEnded,
} from "../../../protocol/maintain/runs.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RecordStore } from "./record-store.ts";

export type OrdersDeps = { self: string; store: RecordStore; nameOf(host: string): string };

export class Orders {
  readonly #deps: OrdersDeps;
  #isGiving = false;

  constructor(deps: OrdersDeps) {
    this.#deps = deps;
  }

  /**
   * Offers the order to each of its unfinished hosts, and starts it if all accept. `deliver` brings another host this
   * host's records, and makes it call `accept`.
   */
  async give(order: Order, deliver: (host: string) => Promise<unknown>): Promise<void> {
    const { self, store } = this.#deps;
    if (this.#isGiving) throw this.#busy(self);
    this.#isGiving = true;
    try {
      this.#refuseOtherRun(order);
      await store.change(() => ({ offered: order }));
      // Rivals ask the hosts in the same sequence, so the one that gets the first host gets all.
      for (const host of hostsLeft(store.records, order).toSorted())
        await (host === self ? this.accept({ order: order.id, by: self }) : deliver(host));
      await store.change((own) => this.#start(own, order));
    } finally {
      this.#isGiving = false;
      await this.withdraw();
    }
  }

  /** Withdraws an offer that has not started, for example one that an earlier daemon left. */
  withdraw(): Promise<void> {
    return this.#deps.store.change(() => (this.#isGiving ? {} : { offered: undefined }));
  }

  /** The caller must have checked that the request comes from `by` itself, and that `by` has the right. */
  accept(offer: { order: string; by: string }): Promise<void> {
    const { self, store } = this.#deps;
    return store.change(({ accepted, turn }) => {
      const { records } = store;
      const order = validOrder(records, offer, "offered");
      if (order === undefined || !order.hosts.includes(self)) throw withdrawn();
      if (accepted !== undefined && accepted.order !== offer.order && !order.without.includes(accepted.by)) {
        const rival = validOrder(records, accepted, "offered") ?? validOrder(records, accepted, "started");
        if (rival !== undefined) throw this.#busy(accepted.by);
      }
      if (turn !== undefined && turn.run !== order.run && !isFinished(turn)) throw this.#busy(turn.by);
      this.#refuseOtherRun(order);
      return { accepted: offer };
    });
  }

  /** Ends all runs that are open, or being offered. Returns their ids. */
  async end(): Promise<string[]> {
    const { store } = this.#deps;
    const { records } = store;
    const offers = [...records.values()].flatMap(
      ({ host, offered }) =>
        (offered && validOrder(records, { order: offered.id, by: host }, "offered")) ?? [],
    );
    const runs = [...openOrders(records), ...offers].map(({ run }) => run);
    await store.change((own) => ({ ended: withEnded(store.records, own, runs) }));
    return runs;
  }

  /** Starts the order, and ends all earlier ones in the same record: their hosts are about to forget them. */
  #start(own: HostRecord, order: Order): Partial<HostRecord> {
    const { self, store } = this.#deps;
    const { records } = store;
    if (validOrder(records, { order: order.id, by: self }, "offered") === undefined) throw withdrawn();
    const rivals = openOrders(records).flatMap(({ id, run }) => (run === order.run ? [] : [id]));
    const earlier = ordersIn(records).flatMap(({ id }) => (rivals.includes(id) ? [] : [id]));
    return { offered: undefined, started: order, ended: withEnded(records, own, earlier) };
  }

  /** Only a resume may go on beside another open run. */
  #refuseOtherRun({ run }: Order): void {
    const open = openOrders(this.#deps.store.records);
    const other = open.find((order) => order.run !== run);
    if (other === undefined) return;
    const isResume = open.some((order) => order.run === run);
    if (!isResume || (this.#isGiving && other.by === this.#deps.self)) throw this.#busy(other.by);
  }

  #busy(by: string): NodeError {
    return new NodeError("MAINTAIN_BUSY", { host: this.#deps.nameOf(by) });
  }
}

function withdrawn(): NodeError {
  return new NodeError("MAINTAIN_REFUSED", {
    reason: "the run was ended before it began",
    remedy: "`sojourn maintain` starts a new one",
  });
}
