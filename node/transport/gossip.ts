/**
 * Sends a message to all connected hosts, directly or through others. Messages can be lost, and a host that was away
 * does not get them later. So each user of gossip also compares its data with other hosts from time to time.
 */

import type { HostId } from "./network.ts";

/**
 * What this host does with a gossip message. `accept`: forwards it. `ignore`: does not forward it, because the
 * message is known already or cannot be judged here. `reject`: drops it, because no honest host would have forwarded
 * it. A host that often forwards such messages is ignored from then on.
 */
export type GossipVerdict = "accept" | "ignore" | "reject";

export type GossipMessage = {
  /** The host that signed the message. The signature has already been checked. */
  readonly author: HostId;
  /** The host from which this host received the message. */
  readonly from: HostId;
  readonly data: Uint8Array;
};

export type GossipJudge = (message: GossipMessage) => GossipVerdict | Promise<GossipVerdict>;

export interface Gossip {
  /** Calls `judge` once for each message of the topic, before it is forwarded. Call it before the network starts. */
  listen(topic: string, judge: GossipJudge): void;
  /** Sends up to `GOSSIP_DATA_SIZE_MAX` bytes to the topic's listeners on all hosts. The message may be lost. */
  publish(topic: string, data: Uint8Array): void;
}

/** Maximum number of bytes of data in one message. */
export const GOSSIP_DATA_SIZE_MAX = 64 << 10;

/** Gossip uses a connection only if the key that admitted the connection allows the protocol with this name. */
export const GOSSIP_ADMISSION = "/sojourn/cluster/gossip/1.0.0";
