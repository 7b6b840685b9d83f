/** Finds out whether this host could start a VM whose owner is silent. A voter's answers never wait for that. */

import { messageOf } from "../../../protocol/errors.ts";
import { type Claim, timesOf } from "../../../protocol/failover/claim.ts";
import { adoptionOf } from "../../../protocol/recovery.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { FailoverCandidate } from "../../ipc/lease-side.ts";
import { formatSize } from "../../system/sizes.ts";
import { type Copy, compareCopies, datedCopy, isPassedOver } from "../recovery/copies.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverLink, Fitness, TakeoverPromise } from "./failover-link.ts";

/**
 * The generation of the state that this host would start, or why it would start none. `yieldsTo`: the host that takes
 * over instead.
 */
export type OwnCopy = { generation: number } | { obstacle: string; yieldsTo?: string };

type OwnCopiesDeps = FailoverDeps & {
  link: Pick<FailoverLink, "ask">;
  restarts: { look(domain: string): { isUnable: boolean } };
};

const OWNER_WITHIN_MS = 1_500;
const OTHER_WITHIN_MS = 2_000;
const POLL_EVERY_MS = 2_000;
/** How long a check of the copy stays valid. A data process slower than this could not start the VM. */
const VALID_MS = 10_000;
/**
 * A host lets another one take over if that one's recovery point is newer by more than this. Smaller differences are
 * normal between two replicas, and would make it a matter of chance which host takes over.
 */
export const NEWER_BY_MS = 30_000;
/** The same for a host in maintenance. It only takes over in place of another host to save this many writes. */
const DRAINED_NEWER_BY_MS = 3 * 60_000;

type Drained = Pick<FailoverDeps["labels"], "isInMaintenance">;

export class OwnCopies {
  readonly #deps: OwnCopiesDeps;
  readonly #found = new Map<string, { copy: OwnCopy; atMs: number }>();
  readonly #looking = new Set<string>();
  /** By VM: when, and in which election term, this host began to defer to a host with a newer replica. */
  readonly #yielding = new Map<string, { term: number; sinceMs: number; atMs: number }>();
  /** The comparisons with other replicas that are in progress. */
  readonly #comparing = new Map<string, Promise<Copy | undefined>>();
  /** By VM: the hosts that the last comparison skipped because their replicas are damaged. */
  readonly #damaged = new Map<string, string[]>();

  constructor(deps: OwnCopiesDeps) {
    this.#deps = deps;
  }

  /** Returns the cached result of `now()`, or undefined if stale. Refreshes it in the background when due. */
  lately(domain: string, claim: Claim): OwnCopy | undefined {
    const { nowMs } = this.#deps;
    const found = this.#found.get(domain);
    const ageMs = found === undefined ? Infinity : nowMs() - found.atMs;
    if (ageMs >= POLL_EVERY_MS && !this.#looking.has(domain)) {
      this.#looking.add(domain);
      // Ignore the error: if the data process is down, `now()` reports that too.
      this.#check(domain).catch(() => undefined);
      void this.now(domain, claim).finally(() => this.#looking.delete(domain));
    }
    return ageMs < VALID_MS ? found?.copy : undefined;
  }

  /** Checks whether this host could start its copy of the VM, and caches the result. Never rejects. */
  async now(domain: string, claim: Claim): Promise<OwnCopy> {
    const copy = await this.#look(domain, claim).catch((error: unknown) => ({ obstacle: messageOf(error) }));
    this.#found.set(domain, { copy, atMs: this.#deps.nowMs() });
    return copy;
  }

  /** Names the hosts skipped as failover targets because their replicas are damaged; undefined if none. */
  passedOver(domain: string): string | undefined {
    return this.#damaged.get(domain)?.map(this.#deps.nameOf).join(", ") || undefined;
  }

  async #check(domain: string): Promise<void> {
    await this.#deps.data().recovery.checkReplica(domain);
  }

  async fitness(domain: FailoverCandidate): Promise<Fitness> {
    const { leases, data, restarts, shutdown } = this.#deps;
    if (restarts.look(domain.id).isUnable) return { obstacle: "it has recently failed to boot the VM" };
    const obstacle =
      shutdown.obstacle ?? this.#deps.labels.obstacleHere(domain.id) ?? (await leases().obstacle(domain));
    if (obstacle !== undefined) return { obstacle };
    const freeMemoryBytes = await data().migrations.freeMemory(domain);
    return freeMemoryBytes === undefined ? {} : { freeMemoryBytes };
  }

  /**
   * Whether the owner is up and would run the VM without a lease. If so, its silence does not prove that the guest is
   * off.
   */
  async #isLeaseless(domain: string, owner: string): Promise<boolean> {
    const { link, living } = this.#deps;
    if (!living().includes(owner)) return false;
    return link.ask(owner, "outlook", { domain }, OWNER_WITHIN_MS).then(
      ({ isLeaseless = false }) => isLeaseless,
      () => false,
    );
  }

  /** Answers while the owner is up. Rejects while the VM migrates to this host, which changes the answer at each step. */
  async promise(domain: string, claim: Claim): Promise<TakeoverPromise> {
    if (await hasMigration(this.#deps.metadata, "comesHere", domain))
      throw new Error("the VM is migrating to this host");
    return this.#ownPart(domain, claim);
  }

  /** Says whether this host would take over, as far as it knows by itself. A failover and `show` both go by this. */
  async #ownPart(domain: string, claim: Claim): Promise<TakeoverPromise> {
    const { data, nowMs, afterBootMs, nameOf, metadata } = this.#deps;
    if ((await metadata.domains.get(domain))?.state === "gone")
      return { obstacle: "the VM was removed, or restored from a backup" };
    // The revoked hosts of a lost site may be a quorum, and hear of no adoption.
    if (this.#deps.isExcluded()) return { obstacle: "the cluster no longer admits it" };
    const adopter = adopterOf(this.#deps, domain, claim);
    if (adopter !== undefined) return { obstacle: `${nameOf(adopter.host)} has the VM` };
    const [found, mine] = [await data().recovery.find(domain), await data().recovery.testify(domain)];
    const adoption = adoptionOf({ mine, theirs: "unreachable", heard: 0 })?.adoption;
    if (found === undefined || adoption === undefined || "refused" in adoption)
      return { obstacle: "it has no complete replica" };
    // A migration's source has later writes than the replica, and may only be cut off from this host.
    const source = mine.incoming?.peer;
    if (adoption.from === "replica" && source !== undefined && this.#deps.living().includes(source))
      return { obstacle: `the VM is migrating to it from ${nameOf(source)}, which is up` };
    const generation =
      adoption.from === "replica" ? adoption.replica : (mine.outgoing ?? mine.incoming)?.generation;
    if (generation === undefined) return { obstacle: "the state of its replica is unknown" };
    if (generation < claim.since)
      return {
        obstacle:
          "its replica is too old: it is from before the last failover, or before failover was enabled",
      };
    const replicated = { domain, host: mine.host, owner: claim.owner };
    const stale = adoption.from === "replica" ? await this.#deps.stale.whyStale(replicated) : undefined;
    if (stale !== undefined) return { obstacle: `its replica ${stale}` };
    const fitness = await this.fitness(found.description);
    if (fitness.obstacle !== undefined) return { obstacle: fitness.obstacle };
    // Check the free memory only for a boot: a guest that exists on this host has its memory already.
    const lack = mine.guest === "none" ? lackOfMemory(fitness, found.description) : undefined;
    if (lack !== undefined) return { obstacle: `it ${lack}` };
    // After a power cut on all hosts, the owner may just be slower to boot. Wait for it, because it has the latest
    // writes.
    const waitsMs = Math.max(0, afterBootMs - nowMs());
    if (adoption.from !== "replica") return { generation, waitsMs };
    const replica = await datedCopy(this.#deps, domain, { host: mine.host, generation });
    if (replica === undefined) return { obstacle: "another program has changed its replica" };
    const obstacle = await data().recovery.pointsObstacle(domain);
    return obstacle === undefined ? { generation, waitsMs, replica } : { obstacle };
  }

  async #look(domain: string, claim: Claim): Promise<OwnCopy> {
    const { nameOf } = this.#deps;
    const promise = await this.#ownPart(domain, claim);
    if ("obstacle" in promise) return promise;
    const { generation, waitsMs, replica: own } = promise;
    if (await this.#isLeaseless(domain, claim.owner)) {
      const why = "its data folder came from a backup";
      return { obstacle: `${nameOf(claim.owner)} is up, and may run the VM without a lease: ${why}` };
    }
    if (waitsMs > 0) return { obstacle: `it has just booted, and waits ${Math.ceil(waitsMs / 1000)} s more` };
    if (own === undefined) {
      this.#damaged.delete(domain);
      return { generation };
    }
    // Reuse a running comparison, or hosts could ask each other in a loop.
    if (!this.#comparing.has(domain))
      this.#comparing.set(
        domain,
        this.#betterCopy(domain, claim, own).finally(() => this.#comparing.delete(domain)),
      );
    const better = await this.#comparing.get(domain);
    if (better === undefined) return { generation };
    const obstacle = isPassedOver(own, better)
      ? `its replica is damaged, and ${nameOf(better.host)} has a sound one`
      : `${nameOf(better.host)} has a newer recovery point`;
    return { obstacle, yieldsTo: better.host };
  }

  /**
   * Returns another failover candidate's replica if it is much newer than `own`, or intact while `own` is damaged. This
   * host defers to that candidate for two voter promise periods. A candidate not elected by then cannot win.
   */
  async #betterCopy(domain: string, claim: Claim, own: Copy): Promise<Copy | undefined> {
    const { link, living, nowMs, replicaOn } = this.#deps;
    const damaged: string[] = [];
    const ifBetter = async (host: string): Promise<Copy | undefined> => {
      const signal = AbortSignal.timeout(OTHER_WITHIN_MS);
      const generation = await replicaOn(host, domain, signal).catch(() => undefined);
      const copy =
        generation === undefined ? undefined : await datedCopy(this.#deps, domain, { host, generation });
      if (copy === undefined) return undefined;
      if (isPassedOver(copy, own)) return void damaged.push(host);
      if (!yieldsTo(own, copy, this.#deps.labels)) return undefined;
      // That host makes the same check, but never asks back: a host only asks those with a better replica.
      const outlook = await link.ask(host, "outlook", { domain }, OTHER_WITHIN_MS).catch(() => undefined);
      return outlook?.mayTakeOver ? copy : undefined;
    };
    const others = claim.copies.filter((host) => host !== own.host && living().includes(host));
    const better = (await Promise.all(others.map(ifBetter))).find((copy) => copy !== undefined);
    this.#damaged.set(domain, damaged);
    if (better === undefined) return undefined;
    const before = this.#yielding.get(domain);
    const isSameLoss = before?.term === claim.term && nowMs() - before.atMs < VALID_MS;
    const sinceMs = isSameLoss ? before.sinceMs : nowMs();
    this.#yielding.set(domain, { term: claim.term, sinceMs, atMs: nowMs() });
    return nowMs() - sinceMs < 2 * timesOf(claim.guard).promiseMs ? better : undefined;
  }
}

/** Whether the host with the replica `own` lets the one with `other` take over. */
function yieldsTo(own: Copy, other: Copy, labels: Drained): boolean {
  const marginMs = labels.isInMaintenance(other.host) ? DRAINED_NEWER_BY_MS : NEWER_BY_MS;
  return !isPassedOver(other, own) && (isPassedOver(own, other) || isMuchNewer(other, own, marginMs));
}

/** Returns the host that would take over. `hosts`: those without an obstacle, in the order in which they stand. */
export function firstToTakeOver(
  hosts: readonly string[],
  promises: ReadonlyMap<string, TakeoverPromise>,
  labels: Drained,
): { host: string; waitsMs: number } | undefined {
  const all = hosts.map((host) => ({ host, waitsMs: 0, replica: undefined, ...promises.get(host) }));
  const soonestMs = Math.min(...all.map(({ waitsMs }) => waitsMs));
  const soonest = all.filter(({ waitsMs }) => waitsMs === soonestMs);
  const yields = (own: Copy): boolean =>
    soonest.some(({ replica }) => replica && yieldsTo(own, replica, labels));
  return soonest.find(({ replica }) => replica === undefined || !yields(replica)) ?? soonest[0];
}

/** Whether `other` is newer than `own` by more than `marginMs`. */
function isMuchNewer(other: Copy, own: Copy, marginMs: number): boolean {
  const { point } = other;
  const earlier = typeof point === "object" ? { point: { ...point, atMs: point.atMs - marginMs } } : {};
  return compareCopies({ ...other, ...earlier }, own) > 0;
}

/**
 * Returns the reason, to be printed after the host's name, if the host has too little memory to boot the VM; undefined
 * if it has enough.
 */
export function lackOfMemory(
  { freeMemoryBytes = Infinity }: Fitness,
  { memoryBytes }: { memoryBytes: number },
): string | undefined {
  if (freeMemoryBytes >= memoryBytes) return undefined;
  return `has ${formatSize(freeMemoryBytes)} of memory free, and the VM needs ${formatSize(memoryBytes)}`;
}

/**
 * Returns a host that has adopted the VM: one that publishes a later generation than `claim`. Ignores the claim's owner
 * and its migration destination.
 */
export function adopterOf(
  { claimants }: Pick<FailoverDeps, "claimants">,
  domain: string,
  { generation, owner, heir }: Claim,
): { host: string; generation: number } | undefined {
  return claimants(domain).find(
    (other) => other.generation > generation && other.host !== owner && other.host !== heir,
  );
}
