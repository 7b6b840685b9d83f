/** The daemon components that automatic failover depends on. */

import type { Published } from "../../../protocol/failover/trust.ts";
import type { DataSide } from "../../ipc/data-side.ts";
import type { LeaseSide } from "../../ipc/lease-side.ts";
import { uptimeMs } from "../../system/uptime.ts";
import { type HostSigner, hostSigner } from "../../transport/host-signer.ts";
import type { Identity } from "../../transport/identity.ts";
import type { ClusterView } from "../cluster-view.ts";
import type { ControlDeps } from "../deps.ts";
import type { HostShutdown } from "../host-shutdown.ts";
import type { Links } from "../peers/links.ts";
import { type PointsDeps, pointsAsker } from "../recovery/copies.ts";
import { RecoveryAsker } from "../recovery/requests.ts";
import type { LeaseBypass } from "./lease-bypass.ts";
import { PublishedOwners } from "./published-owners.ts";
import type { StaleReplicas } from "./stale-replicas.ts";

export type FailoverDeps = PointsDeps &
  ControlDeps<"self" | "metadata" | "log"> & {
    links: Pick<Links, "connect" | "revive" | "watch">;
    sign: HostSigner;
    /** The clock for leases: the time since this host booted. */
    nowMs(): number;
    /** This host takes over no VM until it has been up for this long. */
    afterBootMs: number;
    shutdown: Pick<HostShutdown, "obstacle">;
    labels: Pick<ClusterView["labels"], "drawbackOf" | "obstacleHere" | "isInMaintenance">;
    data(): Pick<DataSide, "domains" | "migrations" | "recovery" | "replication">;
    leases(): LeaseSide;
    bypass: LeaseBypass;
    stale: Pick<StaleReplicas, "noteOwner" | "whyStale">;
    nameOf(host: string): string;
    /** Asks another host for the generation of its complete copy of the VM; undefined if it has none. */
    replicaOn(host: string, domain: string, signal: AbortSignal): Promise<number | undefined>;
    /** Whether a maintenance run has taken the host down, and still waits for it. */
    isExpectedBack?(host: string): boolean;
    /** The other members that are alive. */
    living(): readonly string[];
    /** Returns the hosts that announce to the cluster that they own the VM. */
    claimants(domain: string): readonly { host: string; generation: number }[];
    /** Returns the VM's host by the cluster's placement records; undefined if no host has published the VM. */
    published(domain: string): Published | undefined;
    /** Throws if another host has adopted the VM. */
    mayRun(domain: string): Promise<unknown>;
    /** Whether this host knows that the cluster has excluded it. */
    isExcluded(): boolean;
  };

type LocalDeps = Pick<
  FailoverDeps,
  | "metadata"
  | "log"
  | "afterBootMs"
  | "shutdown"
  | "data"
  | "leases"
  | "bypass"
  | "stale"
  | "mayRun"
  | "isExcluded"
  | "isExpectedBack"
> & {
  identity: Identity;
  hostName: string;
};

export function failoverDeps(
  {
    links,
    peers,
    placements,
    membership,
    labels,
  }: Pick<ClusterView, "labels" | "links" | "peers" | "placements" | "membership">,
  { identity: { hostId: self, privateKey }, hostName, ...deps }: LocalDeps,
): FailoverDeps {
  const owners = new PublishedOwners(placements, uptimeMs);
  return {
    ...deps,
    self,
    links,
    labels,
    sign: hostSigner(privateKey),
    nowMs: uptimeMs,
    nameOf: (host) => (host === self ? hostName : peers.nameOf(host)),
    pointsOf: pointsAsker({ self, links, data: deps.data }),
    replicaOn: async (host, domain, signal) =>
      (await new RecoveryAsker(links).custody(host, domain, signal)).testimony.replica,
    published: (domain) => owners.of(domain),
    living: () => membership.active().filter((host) => host !== self),
    claimants: (domain) => {
      const view = placements.view(domain);
      return view === undefined ? [] : [view.claim, ...view.others];
    },
  };
}
