/**
 * The methods of the control process that the data process calls, and the messages that the data process sends when
 * it starts.
 */

import type { Point } from "../../protocol/messages.ts";
import type { VersionGap } from "../../protocol/versions.ts";
import type { Metadata } from "../../storage/metadata/metadata.ts";
import type { HopReport, MigrateOptions } from "../contract/api.ts";
import type { AdmissionSnapshot } from "../transport/cluster-keys.ts";
import type { Holders } from "./check-side.ts";
import type { HeldPoints } from "./held-points.ts";
import type { LinkSide } from "./link-side.ts";
import type { ArrangingSide } from "./meeting-side.ts";

/**
 * A request to move a busy VM by a shutdown and a boot. `reason`: why the guest cannot move while it runs. `options`:
 * those of the migration that follows its shutdown.
 */
export type RestartRequest = {
  domain: { id: string; name: string };
  generation: number;
  to: { host: string; name: string };
  options: MigrateOptions;
  reason: string;
};

/** Whether this host works with another one. `unknown`: that host has never told its version. */
export type VersionVerdict = "fits" | "unknown" | VersionGap;

export type ControlSide = {
  /** The host's database. Each of its methods is one call between the two processes. */
  metadata: Metadata;
  peers: {
    dataAddressOf(host: string): Promise<string>;
    nameOf(host: string): string | Promise<string>;
    isMember(host: string): boolean | Promise<boolean>;
    /** Asks a host for its recovery points of the VM; undefined if it does not answer. Throws HOST_UNKNOWN. */
    pointsOf(host: string, domain: string): Promise<HeldPoints | undefined>;
  };
  verdictOn(host: string): Promise<VersionVerdict>;
  /** Asks a host that cannot be dialled to dial back. It presents `nonce` to identify this request. */
  askToDial(host: string, nonce: string): Promise<void>;
  meetings: ArrangingSide;
  /**
   * Checks that no other host has taken the VM over. If a guest was frozen when the data process started, call this
   * before the guest is resumed. Throws OWNERSHIP_UNCERTAIN.
   */
  mayRun(domain: string): Promise<readonly string[]>;
  /** Whether the VM has a backup, from which another host could restore it. */
  isRestorable(domain: string): Promise<boolean>;
  /** Throws HOST_EXCLUDED if one may have done so. */
  refuseRestored(domain: string): Promise<void>;
  /**
   * Returns the reason why the source of a migration has not proved that it owns the VM; undefined if it has proved it.
   * Call this before the migration may write to a copy of the VM on this host.
   */
  doubtOfArrival(domain: string, source: { owner: string; generation: number }): Promise<string | undefined>;
  isInMaintenance(): Promise<boolean>;
  /** Whether `owner`'s VM was adopted from a state older than this recovery point, and so lacks its writes. */
  isPointLost(domain: string, asked: { owner: string; point: Point }): Promise<boolean | "unknown">;
  /**
   * Waits until the destination has a lease (permission to run) for a VM with automatic failover. Call this before the
   * VM is frozen. Rejects unless the destination now runs the VM only with a lease.
   */
  lendLease(domain: string, destination: string): Promise<void>;
  holdersOf(domain: string): Promise<Holders>;
  links: LinkSide;
  /** Shuts a busy guest down, migrates the VM, and boots it. Throws MIGRATION_…, which says where the VM is. */
  restartBusy(request: RestartRequest): Promise<HopReport>;
  /** Returns which hosts may connect to the data process now. Later changes are sent as `admission` notices. */
  admission(): AdmissionSnapshot | Promise<AdmissionSnapshot>;
};

/** Where other hosts reach the data process. It sends this when it is ready, and again after each change. */
export type DataReady = { addresses: readonly string[] };
/** The error that keeps the data process from starting. */
export type DataFailure = { code: string; message: string; detail: unknown };
