/** The parts of a running daemon that the guard uses. */

import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DataSide } from "../../ipc/data-side.ts";
import type { LeaseSide } from "../../ipc/lease-side.ts";
import { type HostSigner, hostSigner } from "../../network/host-signer.ts";
import type { Identity } from "../../network/identity.ts";
import type { Log } from "../../system/log.ts";
import { uptimeMs } from "../../system/uptime.ts";
import type { ClusterView } from "../cluster-view.ts";
import type { Links } from "../peers/links.ts";

export type GuardParts = {
  self: string;
  metadata: Metadata;
  links: Pick<Links, "connect" | "revive" | "watch">;
  log: Log;
  sign: HostSigner;
  /** The clock of leases: the time since this host has booted. */
  nowMs(): number;
  /** This host takes over no domain until it has been up for so long. */
  afterBootMs: number;
  data(): Pick<DataSide, "domains" | "migrations" | "recovery">;
  leases(): LeaseSide;
  nameOf(host: string): string;
  /** The other members that are alive. */
  living(): readonly string[];
  /** Returns the hosts that announce to the cluster that they own the domain. */
  claimants(domain: string): readonly { host: string; generation: number }[];
  /** Throws if another host has adopted the domain. */
  mayRun(domain: string): Promise<unknown>;
};

type LocalParts = Pick<GuardParts, "metadata" | "log" | "afterBootMs" | "data" | "leases" | "mayRun"> & {
  identity: Identity;
  hostName: string;
};

export function guardParts(
  {
    links,
    peers,
    placements,
    membership,
  }: Pick<ClusterView, "links" | "peers" | "placements" | "membership">,
  { identity: { hostId: self, privateKey }, hostName, ...parts }: LocalParts,
): GuardParts {
  return {
    ...parts,
    self,
    links,
    sign: hostSigner(privateKey),
    nowMs: uptimeMs,
    nameOf: (host) => (host === self ? hostName : peers.nameOf(host)),
    living: () => membership.active().filter((host) => host !== self),
    claimants: (domain) => {
      const view = placements.view(domain);
      return view === undefined ? [] : [view.claim, ...view.others];
    },
  };
}
