/**
 * The dependencies of an outgoing migration: services of this host, the locks that all migrations share, and facts
 * about its VM.
 */

import { randomUUID } from "node:crypto";
import type { SourceContext } from "../../../../protocol/source.ts";
import { travellingConfig } from "../../../../protocol/travelling-state.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import type { HostSigner } from "../../../transport/host-signer.ts";
import type { DataDeps } from "../../deps.ts";
import type { KeptMemory } from "../../domains/copies/kept-memory.ts";
import type { HostDomains } from "../../domains/host-domains.ts";
import type { EarlyDials } from "../../early-dials.ts";
import type { Forecasts } from "../../forecast/forecasts.ts";
import type { Hooks } from "../../hooks/hooks.ts";
import type { Freezer } from "../../quiesce/freezer.ts";
import type { Replication } from "../../replication/replication.ts";
import type { DamageFilterDeps } from "../../transfer/block-reader.ts";
import type { ReadCheckerDeps } from "../../transfer/read-checker.ts";
import type { VersionGate } from "../../version-gate.ts";
import type { MemoryLock } from "../memory-lock.ts";
import type { SourceOptions } from "./source-deps.ts";

export type OutgoingDeps = DataDeps<
  "self" | "hostName" | "metadata" | "clock" | "log" | "faults" | "changed"
> & {
  network: VersionGate;
  domains: HostDomains;
  cores: SpareCores;
  limits: Pick<
    SourceContext,
    | "inFlightBlocksMax"
    | "iterationsMax"
    | "totalSentFactorMax"
    | "remainingBlocksToFreeze"
    | "hotSendsMax"
    | "writeSlowdownMax"
    | "withinSeconds"
    | "sentInVainMax"
    | "leftSecondsMax"
  >;
  link: Omit<SourceOptions, "address" | "limiter"> & { bandwidthMaxBytesPerSecond?: number };
  hooks: Hooks;
  freezer: Pick<Freezer, "isThawedSoon">;
  filterComparison: NonNullable<DamageFilterDeps["filterComparison"]>;
  checkReads: NonNullable<ReadCheckerDeps["checkReads"]>;
  replication: Pick<
    Replication,
    "terms" | "changesOfMove" | "since" | "lacking" | "migrationFailed" | "newerCopies"
  >;
  keptMemory: KeptMemory;
  forecasts: Forecasts;
  /** Signs this host's ownership certificates, which prove which host had the VM in which generation. */
  sign: HostSigner;
  /** The address of a cluster host's data listener. Throws if the host is unknown. */
  addressOf(host: string): Promise<string>;
  /** The host's name for messages. */
  nameOf(host: string): Promise<string>;
  /**
   * Gives the destination a lease if the VM needs one to run, because it has automatic failover. Otherwise does
   * nothing.
   */
  lendLease(domain: string, destination: string): Promise<void>;
};

/** Locks and signals that all migrations of this host share. */
export type SharedLocks = {
  /** A lock: one VM's memory is copied at a time. The VM holds it until it runs at its destination. */
  memory: MemoryLock<object>;
  dials: EarlyDials;
  /** Resolves when this host is not loading the memory of any guest that is frozen at its source. */
  untilNoneIsLoaded(): Promise<void>;
  /**
   * Call this when a migration begins to wait for an absent destination, or stops waiting for it: other migrations
   * may then go first.
   */
  changed(): void;
};

/** Returns what the state machine of an outgoing migration must know about its VM. */
export function outgoingContext(
  domain: DomainRecord,
  rest: Pick<SourceContext, "destination" | "dataBytes" | "log" | "replicas"> & {
    migration?: string;
    limits: OutgoingDeps["limits"];
  },
): SourceContext {
  const { id, name, hypervisor, memoryBytes, vbds, generation } = domain;
  const config = travellingConfig(domain.state, domain.config);
  const { limits, migration = randomUUID(), ...others } = rest;
  return {
    ...limits,
    ...others,
    migration,
    generation,
    domain: { id, name, hypervisor, memoryBytes, config, vbds },
  };
}
