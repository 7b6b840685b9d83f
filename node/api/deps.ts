/**
 * The daemon components that the RPC methods depend on. Nothing here depends on whether a request came by the unix
 * socket or by HTTP.
 */

import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { SettingWarning } from "../config/setting-warnings.ts";
import type { MigrationSummary } from "../contract/api.ts";
import type { ArrivalSpace } from "../control/arrival-space.ts";
import type { AuditLog } from "../control/audit/audit-log.ts";
import type { AllowedHosts } from "../control/cluster/allowed-hosts.ts";
import type { Cluster } from "../control/cluster/cluster.ts";
import type { HostCluster } from "../control/cluster/host-cluster.ts";
import type { CommandSender } from "../control/commands/command-sender.ts";
import type { FarReader } from "../control/commands/far-reading.ts";
import type { Failover } from "../control/failover/failover.ts";
import type { HostShutdown } from "../control/host-shutdown.ts";
import type { ClusterLabels } from "../control/labels/cluster-labels.ts";
import type { HostMaintain } from "../control/maintain/host-maintain.ts";
import type { ClusterClock } from "../control/membership/cluster-clock.ts";
import type { HostMembership } from "../control/membership/host-membership.ts";
import type { HostNetworks } from "../control/networks/host-networks.ts";
import type { HostVersions } from "../control/peers/host-versions.ts";
import type { Peers } from "../control/peers/peers.ts";
import type { HostPlacements } from "../control/placement/host-placements.ts";
import type { Reach } from "../control/reach/reach.ts";
import type { Recovery } from "../control/recovery/recovery.ts";
import type { DataSide } from "../ipc/data-side.ts";
import type { Log } from "../system/log.ts";
import type { EventLog } from "./events/event-log.ts";
import type { Visitors } from "./http/visitors.ts";
import type { MigrationBook } from "./migrations/migration-book.ts";
import type { Notifier } from "./notify/notifier.ts";
import type { SingleCopyDomains } from "./status/single-copy-domains.ts";

export type ApiDeps = {
  self: string;
  hostName: string;
  dataDir: string;
  hooksFolder: string;
  migrationsAtOnceMax: number;
  /** The default replication of new VMs. `on`: the names of the hosts that get a replica. */
  protectByDefault: { on: readonly string[]; everyMs: number; keep: number };
  startedAtMs: number;
  metadata: Metadata;
  cluster: Cluster;
  hostCluster: Pick<HostCluster, "invite" | "join" | "compareOperator">;
  peers: Peers;
  versions: Pick<HostVersions, "allRun" | "refuse" | "runsBefore" | "survey" | "verdictOn">;
  /** Knows how to reach hosts behind NAT, and what this host relays. */
  reach: Reach;
  membership: HostMembership;
  /** Whether a member dials this host from an address that it does not announce, as from behind NAT. */
  isHidden(host: string): boolean;
  clock: Pick<ClusterClock, "isSet" | "ahead">;
  placements: HostPlacements;
  labels: ClusterLabels;
  recovery: Pick<
    Recovery,
    | "recover"
    | "cameFrom"
    | "custody"
    | "knowCustody"
    | "unfenced"
    | "mayRun"
    | "newestFallback"
    | "isExcluded"
    | "copies"
    | "knowPlacements"
    | "refuseOutdatedDisks"
    | "setbacks"
  >;
  failover: Failover;
  networks: HostNetworks;
  shutdown: HostShutdown;
  maintain: HostMaintain;
  audit: Pick<AuditLog, "read">;
  /** The list of hosts that may run commands on this one. */
  allowed: AllowedHosts;
  /** Sends commands to other hosts. */
  commands: Pick<CommandSender, "send" | "taken">;
  /** Calls read-only RPC methods on other hosts. */
  reader: Pick<FarReader, "read">;
  migrations: MigrationBook;
  eventLog: EventLog;
  /** The notifier reads `status`, so it is built after the handlers. */
  notifier(): Pick<Notifier, "report" | "test">;
  visitors: Visitors;
  singleCopy: SingleCopyDomains;
  /** The address of this host's HTTP interface; undefined if it has none. */
  httpUrl(): string | undefined;
  /** The HTTP interface's configured address if another program occupies the port; otherwise undefined. */
  httpTaken(): string | undefined;
  /** Throws KERNELS_UNGUARDED if every user could change the kernel that the new VM boots. */
  checkKernels(domain: { hypervisor: string; config: string }): Promise<void>;
  /** Warnings about settings of this host that are probably mistakes. */
  warnings(): Promise<readonly SettingWarning[]>;
  /** How often the data process has died since the daemon's start. */
  dataRestarts(): number;
  /** How long the data process has been restarting; 0 while it runs. */
  dataDownMs(): number;
  log: Log;
  /**
   * Returns the data process's methods. Call this anew for each use, because a restarted data process has a
   * new object.
   */
  data(): DataSide;
  addresses(): readonly string[];
  /** IP addresses whose network path drops large packets (an MTU problem). */
  narrowPaths(): readonly string[];
  /** Why the router does not open this host's ports, although `router.openPorts` asks for it. */
  portsProblem(): string | undefined;
  domainCount(): Promise<number>;
  space: Pick<ArrivalSpace, "freeBytes" | "folders">;
  /** The hypervisors with which this host can run VMs now. */
  hypervisors(): Promise<readonly string[]>;
  /** Calls `listener` whenever the VM's migration makes progress. Returns a function that removes the listener. */
  onProgress(domain: string, listener: (progress: MigrationSummary) => void): () => void;
  /** Has the daemon start this work when it answers commands, and stop it before it ends. */
  runWhileUp(work: { start(): void; stop(): Promise<void> }): void;
  stop(): void;
};
