/**
 * Gossip about where the VMs are: publishes this host's records, and checks other hosts' records before they are
 * forwarded.
 */

import { ProtocolError } from "../../../protocol/errors.ts";
import type { SignedPlacement } from "../../../protocol/placement.ts";
import {
  decodePlacementMessage,
  encodePlacementMessage,
  NEWS_SIZE_MAX,
  PLACEMENT_TOPIC,
  type PlacementMessage,
  recordMessages,
} from "../../../protocol/placement-messages.ts";
import { PROVABLE, type Verdict } from "../../../protocol/placement-table.ts";
import type { Gossip, GossipMessage, GossipVerdict } from "../../transport/gossip.ts";
import type { HostMembership } from "../membership/host-membership.ts";
import type { OffenceLog } from "../peers/offence-log.ts";
import type { NewsBudget } from "./news-budget.ts";

export type PlacementNewsDeps = {
  gossip: Gossip;
  membership: Pick<HostMembership, "isMember" | "active">;
  offences: OffenceLog;
  budget: NewsBudget;
  /**
   * Checks a record for which the host `author` is responsible, and stores it if it is valid. Logs hosts that break
   * the rules.
   */
  judge(author: string, bytes: Uint8Array, by: { broughtBy: string }): Verdict;
};

/** How long this host collects its new records before it sends them in one message. */
const GATHER_MS = 10;
/**
 * Every host checks and forwards every message. So in a large cluster, news that is only about the age of replicas is
 * collected for longer.
 */
const AGES = { hostsMin: 16, gatherMs: 60_000 };

export class PlacementNews {
  readonly #deps: PlacementNewsDeps;
  /** Records to publish, by VM: a newer one replaces an older one. */
  #outbox = new Map<string, SignedPlacement>();
  #gathering: NodeJS.Timeout | undefined;
  #gatheringAges: NodeJS.Timeout | undefined;

  constructor(deps: PlacementNewsDeps) {
    this.#deps = deps;
  }

  /** Starts to listen to other hosts' gossip about VMs. Call it before the network starts. */
  serve(): void {
    this.#deps.gossip.listen(PLACEMENT_TOPIC, (message) => this.#overhear(message));
  }

  stop(): void {
    clearTimeout(this.#gathering);
    clearTimeout(this.#gatheringAges);
  }

  /** Publishes a record of this host. `isOnlyAges`: only the age or the lag of the VM's replicas has changed. */
  tell(signed: SignedPlacement, { isOnlyAges }: { isOnlyAges: boolean }): void {
    this.#outbox.set(signed.placement.domain, signed);
    if (isOnlyAges && this.#deps.membership.active().length >= AGES.hostsMin)
      this.#gatheringAges ??= setTimeout(() => this.#flush(), AGES.gatherMs);
    else this.#gathering ??= setTimeout(() => this.#flush(), GATHER_MS);
  }

  #flush(): void {
    this.stop();
    this.#gathering = undefined;
    this.#gatheringAges = undefined;
    const news = [...this.#outbox.values()];
    this.#outbox = new Map();
    for (const message of recordMessages(news, { sizeMax: NEWS_SIZE_MAX })) {
      this.#deps.gossip.publish(PLACEMENT_TOPIC, encodePlacementMessage(message));
    }
  }

  /**
   * Handles a gossip message with records about VMs. A host gossips only about itself, so all records in the message
   * must be those of its author.
   */
  #overhear({ author, from, data }: GossipMessage): GossipVerdict {
    const { membership, offences, budget, judge } = this.#deps;
    if (!membership.isMember(author)) {
      // The author is not in this host's member list. It may have been admitted just now. Then its records arrive
      // with the next comparison between members.
      offences.note(author, "stranger", {
        broughtBy: from,
        reason: "that host is not a known member of the cluster",
      });
      return "ignore";
    }
    const message = decodeFrom(author, { octets: data, offences });
    if (message?.type !== "records") return "reject";
    let result: GossipVerdict = "ignore";
    for (const record of message.records) {
      const verdict = judge(author, record, { broughtBy: from });
      if (verdict.kind === "refused") {
        if (PROVABLE.has(verdict.offence.kind)) return "reject";
        continue;
      }
      if (verdict.kind === "old") continue;
      if (verdict.signed.placement.host !== author) {
        const reason = `that host published a record of ${verdict.signed.placement.host} as its own`;
        offences.note(author, "replay", { broughtBy: from, reason });
        return "reject";
      }
      // Forward only a limited number of records for each author. Further ones are stored here, and other hosts get
      // them when they compare their records with this host's.
      if (budget.allows(author)) {
        result = "accept";
        continue;
      }
      offences.note(author, "flood", { broughtBy: from });
      if (author === from) result = "reject";
    }
    return result;
  }
}

/**
 * Decodes a message from the host `from`. If the message is invalid, logs that host and returns undefined.
 */
export function decodeFrom(
  from: string,
  { octets, offences }: { octets: Uint8Array; offences: OffenceLog },
): PlacementMessage | undefined {
  try {
    return decodePlacementMessage(octets);
  } catch (error) {
    if (!(error instanceof ProtocolError)) throw error;
    offences.note(from, "malformed", { reason: error.message });
    return undefined;
  }
}
