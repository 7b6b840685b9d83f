/** Builds the failover status of a VM for users, as this host sees it now. */

import type { Claim } from "../../../protocol/failover/claim.ts";
import { isOwnerSilent } from "../../../protocol/failover/election.ts";
import { isGuarded } from "../../../protocol/failover/guard.ts";
import { timesIn } from "../../../protocol/failover/state.ts";
import type { FailoverDomain } from "./failover-domain.ts";
import type { FailoverLink, Fitness, TakeoverPromise } from "./failover-link.ts";
import type { FailoverUpkeep } from "./failover-upkeep.ts";
import { givesWayTo } from "./giving-way.ts";
import type { LeaseFeed } from "./lease-feed.ts";
import type { OwnCopies, OwnCopy } from "./own-copies.ts";
import type { Restarts } from "./restarts.ts";
import type { TakeoverPromises } from "./takeover-promises.ts";

export type HolderStatus = {
  role: "holder";
  /** The voters that have granted a lease lately. */
  answering: readonly string[];
  leaseMs: number;
  /** The guest is suspended because it has no lease. */
  isHeld: boolean;
  /** The guest runs without its voters, which have shut down. */
  isPaused: boolean;
  /** This host was elected, and has not adopted the VM yet. */
  isElected: boolean;
  /** The VM has been booted too often to be booted again now. */
  isExhausted: boolean;
  /** The host that should take over, because this host cannot boot the VM. */
  givesWayTo: string | undefined;
  problem: string | undefined;
  /** The voters whose clocks run faster than this host's, and by which factor. */
  fastClocks: readonly { host: string; rate: number }[];
  fitness: ReadonlyMap<string, Fitness | undefined>;
  /** See `JournalFacts`. */
  staleOn?: ReadonlyMap<string, string> | undefined;
};

export type WatcherStatus = {
  role: "watcher";
  /** Time since this host last granted the owner a lease; undefined while that lease lasts. */
  silentMs: number | undefined;
  /** Time until this host may vote for another owner. */
  freeInMs: number;
  /** Whether this host could start its copy of the VM. Undefined unless the owner is silent. */
  copy: OwnCopy | undefined;
  /** A majority of the voters has answered the last polls. */
  reachesVoters: boolean;
};

export type FailoverStatus = { claim: Claim; promises: ReadonlyMap<string, TakeoverPromise> } & (
  | HolderStatus
  | WatcherStatus
);

type LookDeps = {
  nowMs(): number;
  feed: LeaseFeed;
  link: Pick<FailoverLink, "clocks">;
  copies: OwnCopies;
  restarts: Restarts;
  upkeep: FailoverUpkeep;
  promises: TakeoverPromises;
};

/** Returns the VM's failover status; undefined if it has no failover group, or this host has no role in it. */
export function lookAt(
  { nowMs, feed, link, copies, restarts, upkeep, promises }: LookDeps,
  domain: FailoverDomain,
): FailoverStatus | undefined {
  const { id, state, read } = domain;
  if (!isGuarded(state) || !domain.isActive) return undefined;
  const { claim } = state.record;
  const { promiseMs, renewMs } = timesIn(state);
  if (!domain.isHolder) {
    const isSilent = isOwnerSilent(state, nowMs());
    return {
      claim,
      promises: promises.of(domain),
      role: "watcher",
      freeInMs: Math.max(0, state.boundUntilMs - nowMs()),
      silentMs: isSilent ? nowMs() - state.boundUntilMs + promiseMs : undefined,
      copy: isSilent ? copies.lately(id, claim) : undefined,
      reachesVoters: state.reachedSinceMs !== undefined,
    };
  }
  const fuse = feed.look(id);
  const { problem = fuse?.problem, isExhausted } = restarts.look(id);
  return {
    claim,
    promises: promises.of(domain),
    role: "holder",
    problem,
    isExhausted,
    isHeld: fuse?.isHeld === true,
    isPaused: domain.isPaused,
    givesWayTo: givesWayTo({ restarts, upkeep }, domain),
    fastClocks: claim.guard.voters
      .map((host) => ({ host, rate: link.clocks.of(host) }))
      .filter(({ rate }) => rate > 1),
    answering: claim.guard.voters.filter((host) => {
      const { ms, hasGranted } = domain.silenceOf(host);
      return hasGranted && ms < 3 * renewMs;
    }),
    leaseMs: feed.leaseMsOf(id),
    isElected: claim.generation > (read?.journal?.generation ?? 0),
    staleOn: read?.staleOn,
    fitness: new Map(claim.copies.map((host) => [host, upkeep.fitness(id, host)])),
  };
}
