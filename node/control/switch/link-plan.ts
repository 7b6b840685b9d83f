/** Types for the links (tunnels) between hosts: their desired configuration and their reported state. */

import type { LinkCounts, LinkWay } from "../../switch/orders.ts";

export type { LinkCounts, LinkWay };

/** This host's link configuration for one network. */
export type LinkPlan = {
  /** The network's id, which is the same on all hosts. At most 256 characters. */
  network: string;
  /** The network's name, for messages. */
  name: string;
  /** The network's bridge on this host. It must exist. */
  bridge: string;
  /** How the settings of a VM name this network here, such as `bridge:office` or `network:default`. */
  cardNetworks: readonly string[];
  /** True if `bridge` is joined to the network's LAN. */
  isTied: boolean;
  /** The hosts that may have a link into this network. A link with any other host is refused, or cut. */
  admitted: readonly string[];
  /** The admitted hosts with which this host wants links, if it needs any. */
  peers: readonly string[];
  /** True if this host needs links even with no VM on the network: as LAN uplink, gateway or replica host. */
  isNeeded: boolean;
};

/**
 * One link of this host. `up`: it carries Ethernet frames. `standby`: it carries only MAC announcements, because LAN
 * traffic goes through another LAN-attached host. `down`: it is wanted, but disconnected or silent.
 */
export type LinkState = {
  network: string;
  peer: string;
  state: "up" | "standby" | "down";
  /** When the link came into this state, in milliseconds since 1970. */
  sinceMs: number;
  /** Why the link is down. Missing during the first attempt. */
  reason?: string;
  /** The following are missing while the link has no connection. */
  way?: LinkWay;
  isPeerTied?: boolean;
  roundTripMs?: number;
  counts?: LinkCounts;
};

/** The links of all networks of this host. */
export interface NetworkLinks {
  /**
   * Replaces the plans of all networks. Resolves when every link that they forbid is cut; new links follow later.
   * Until the first call, the links from before the daemon's start stay as they are, and no new ones are accepted.
   */
  set(plans: readonly LinkPlan[]): Promise<void>;
  /** Returns the links that are wanted or connected. The figures are at most a second old. */
  states(): readonly LinkState[];
  /** Asks for the missing links soon, however often they have failed. Call it when a host or a relay is back. */
  retry(): void;
  /** Makes the connection that a link with the host would need, and closes it. Returns why that fails. */
  tryWay(peer: string): Promise<string | undefined>;
  /** Calls `listener` whenever the `state` of a link changes. */
  onChange(listener: () => void): void;
}
