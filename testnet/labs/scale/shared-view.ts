/** What the simulated hosts know of the cluster. They share it, as if gossip among them took no time. */

import { digestOf } from "../../../protocol/membership/member-table.ts";
import type { Digest, MembershipMessage, Update } from "../../../protocol/membership/messages.ts";
import { type PlacementMessage, recordMessages, summaryOf } from "../../../protocol/placement-messages.ts";
import { PlacementTable } from "../../../protocol/placement-table.ts";

export class SharedView {
  readonly placements = new PlacementTable({ isMember: () => true, verify: () => true });
  /** Called when a daemon suspects a host, which has to refute that. */
  onAccused: (host: string) => void = () => undefined;
  readonly #members = new Map<string, Update>();

  hosts(): string[] {
    return [...this.#members.keys()];
  }

  nameOf(host: string): string {
    return this.#members.get(host)?.record.name ?? host;
  }

  believe(updates: readonly Update[]): void {
    for (const update of updates) {
      const { host, incarnation } = update.record;
      const known = this.#members.get(host)?.record.incarnation ?? 0;
      if (update.status === "alive" && incarnation > known) this.#members.set(host, update);
      if (update.status !== "alive" && incarnation === known) this.onAccused(host);
    }
  }

  answerMembership(message: MembershipMessage | undefined): MembershipMessage | undefined {
    const heard = message !== undefined && "updates" in message ? message.updates : [];
    this.believe(heard);
    const accused = heard.filter(({ status }) => status !== "alive");
    const updates = accused.flatMap(({ record }) => this.#members.get(record.host) ?? []);
    switch (message?.type) {
      case "ping":
      case "ping-request":
        return { type: "ack", sequence: message.sequence, updates };
      case "compare":
        return message.digest.join() === this.#digest().join() ? undefined : this.#state(true);
      case "state":
        return message.wantsAnswer ? this.#state(false) : undefined;
      default:
        return updates.length === 0 ? undefined : { type: "gossip", updates };
    }
  }

  answerPlacements(message: PlacementMessage, from = "gossip"): PlacementMessage[] {
    const { placements } = this;
    switch (message.type) {
      case "records":
        for (const record of message.records) placements.offer(record, { from, nowMs: Date.now() });
        return [];
      case "summary": {
        const hosts = placements.digest();
        return summaryOf(hosts).join() === message.summary.join()
          ? []
          : [{ type: "digest", wantsAnswer: true, hosts }];
      }
      case "digest": {
        const records = [...recordMessages(placements.lackedBy(message.hosts))];
        if (!message.wantsAnswer) return records;
        return [...records, { type: "digest", wantsAnswer: false, hosts: placements.digest() }];
      }
    }
  }

  #state(wantsAnswer: boolean): MembershipMessage {
    return { type: "state", updates: [...this.#members.values()], wantsAnswer };
  }

  #digest(): Digest {
    const shares = [...this.#members.values()].map(digestOf);
    return shares.reduce((sum, [high, low]) => [(sum[0] ^ high) >>> 0, (sum[1] ^ low) >>> 0], [0, 0]);
  }
}
