/**
 * This host's role in automatic failover, which restarts a VM on another host when its owner is lost (FAILOVER.md). While
 * this host is in no VM's failover group, it sends nothing, writes nothing and runs no timer.
 */

import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { type Claim, isMajority, partiesOf, TIMES } from "../../../protocol/failover/claim.ts";
import { mayTakeOver } from "../../../protocol/failover/election.ts";
import { isGuarded, repaired, start } from "../../../protocol/failover/guard.ts";
import { isConfirmed } from "../../../protocol/failover/owner.ts";
import { type GuardRecord, timesIn } from "../../../protocol/failover/state.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import type { GuardName } from "../../../storage/metadata/guard-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Network } from "../../transport/network.ts";
import { serveTable } from "../peers/request-table.ts";
import {
  beginGuard,
  type ChangeDeps,
  endGuard,
  type FailoverRequest,
  fitnessOf,
  presentGuard,
  silenceOf,
} from "./failover-changes.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import { FAREWELL_MS, FailoverDomain } from "./failover-domain.ts";
import { FAILOVER_REQUESTS, FailoverLink, type Fitness, type Outlook } from "./failover-link.ts";
import { type FailoverStatus, lookAt } from "./failover-status.ts";
import { FailoverUpkeep } from "./failover-upkeep.ts";
import { givesWayTo } from "./giving-way.ts";
import { LeaseFeed } from "./lease-feed.ts";
import { adopterOf, OwnCopies } from "./own-copies.ts";
import { OBJECTION_MS } from "./published-owners.ts";
import { LEASE_LEFT_MS, Restarts } from "./restarts.ts";
import { TakeoverPromises } from "./takeover-promises.ts";

const TICK_MS = 500;
/**
 * Upper limit of the tick interval, which otherwise grows with a failover group's `patience` (its timeout factor). The
 * limit is needed because commands have fixed timeouts.
 */
const TICK_MAX_MS = 2_000;
/** How long a command waits for the voters. */
const ANSWER_WITHIN_MS = 8_000;
const OUTLOOK_WITHIN_MS = 3_000;
/** How long `recover --adopt` waits for the end of a lost host's lease. With more `patience`, it may last longer. */
const LAST_LEASE_WITHIN_MS = TIMES.promiseMs + 5_000;
const INVITER_CHECK_MS = 250;
/** Maximum number of VMs for which this host stores a failover record at the request of other members. */
const DOMAINS_MAX = 50_000;

/** Returns the time between two ticks, given the `patience` of each failover group that this host is in. */
export function tickMsOf(patiences: readonly number[]): number {
  if (patiences.length === 0) return TICK_MS;
  return patiences.reduce((ms, patience) => Math.min(ms, TICK_MS * patience), TICK_MAX_MS);
}

export class Failover {
  readonly #deps: ChangeDeps & {
    copies: OwnCopies;
    restarts: Restarts;
    upkeep: FailoverUpkeep;
    promises: TakeoverPromises;
  };
  readonly #domains = new Map<string, FailoverDomain>();
  /** Serializes the changes of failover groups. */
  readonly #changes = new SerialQueue();
  /** The VMs whose failover group is being changed. */
  readonly #changing = new Set<string>();
  #startedAtMs = 0;
  #timer: NodeJS.Timeout | undefined;
  #isRunning = false;

  constructor(deps: FailoverDeps) {
    const feed = new LeaseFeed({ ...deps, domains: this.#domains });
    const shared = {
      ...deps,
      feed,
      link: new FailoverLink(deps),
      restarts: new Restarts({ ...deps, feed, passedOver: (id) => this.#deps.copies.passedOver(id) }),
    };
    const upkeep = new FailoverUpkeep({ ...shared, replace: (domain, wish) => this.begin(domain, wish) });
    const copies = new OwnCopies(shared);
    this.#deps = { ...shared, upkeep, copies, promises: new TakeoverPromises({ ...shared, copies }) };
  }

  /** Reads the records, and answers other hosts. Call it before the network starts. */
  async serve(network: Pick<Network, "handle">): Promise<void> {
    const { metadata, nowMs, copies, self, log } = this.#deps;
    if (await metadata.guards.areRestored()) {
      await metadata.guards.doubt((record) => repaired(record, self));
      log.warn(
        "the data folder was restored or copied, so this host votes in failovers only after it has reached the other voters",
      );
    }
    this.#startedAtMs = nowMs();
    for (const { domain, ...record } of await metadata.guards.list()) this.#add(domain, record);
    for (const invitation of await metadata.guards.invitations())
      this.#of(invitation.domain).invitation = invitation;
    await serveTable(network, FAILOVER_REQUESTS, {
      requests: ({ requests }, peer) =>
        Promise.all(
          requests.map(async ({ domain, ...request }) => {
            const answer = await this.#of(domain).answer(peer, { ...request, sentAtMs: 0 });
            this.#wake();
            return answer === undefined ? null : { ...answer, atMs: nowMs() };
          }),
        ),
      invite: ({ domain, guard }, peer) => this.#invited(peer, domain, guard),
      fitness: ({ domain }) => copies.fitness(domain),
      promise: ({ domain, claim }) => copies.promise(domain, claim),
      leased: ({ domain }) => this.#leased(domain),
      outlook: ({ domain }) => this.#outlook(domain),
      farewell: async (_, peer) => void (await Promise.all(this.#active.map((each) => each.farewell(peer)))),
    });
  }

  async start(): Promise<void> {
    await Promise.allSettled(this.#active.map((domain) => domain.act()));
    this.#isRunning = true;
    this.#wake();
  }

  async stop(): Promise<void> {
    if (this.#isRunning) await this.#sayFarewell();
    this.#isRunning = false;
    clearTimeout(this.#timer);
    const all = [...this.#domains.values()];
    await Promise.all(all.map((domain) => this.#renewLast(domain)));
    await Promise.all(all.map((domain) => domain.stop()));
  }

  look(domain: string): FailoverStatus | undefined {
    const known = this.#domains.get(domain);
    return known && lookAt(this.#deps, known);
  }

  /** Asks the hosts with a replica whether they would take over now, so that `look` is up to date. Never rejects. */
  async askPromises(id: string): Promise<void> {
    const domain = this.#domains.get(id);
    if (domain?.isActive) await this.#deps.promises.ask(domain);
  }

  /** The VMs in whose failover this host has a role. */
  get domains(): string[] {
    return this.#active.map(({ id }) => id);
  }

  /** The newest ownership claim of each VM whose failover group this host knows, even if that group has ended. */
  get claims(): ReadonlyMap<string, Claim> {
    return new Map(
      [...this.#domains].flatMap(([id, { state }]) =>
        isGuarded(state) ? [[id, state.record.claim] as const] : [],
      ),
    );
  }

  /** Call this when the VM's record has changed. */
  changed(domain: string): void {
    const known = this.#domains.get(domain);
    // Ignore an error here: the next tick retries and reports it.
    if (known?.isActive && this.#isRunning) known.act().catch(() => undefined);
  }

  /**
   * Turns automatic failover on for a VM of this host, or changes its voters or timing as `wish` requests. Throws
   * RESTART_REFUSED, DOMAIN_GUARDED, FUSE_FAILED.
   */
  async begin(id: string, wish: FailoverRequest): Promise<void> {
    const domain = this.#of(id);
    await this.#change(id, () => beginGuard(this.#deps, domain, wish));
    await Promise.all([this.#deps.upkeep.ask(domain), this.askPromises(id)]);
  }

  /** Turns automatic failover off for a VM of this host, if it is on. Throws DOMAIN_GUARDED. */
  async end(id: string): Promise<void> {
    const domain = this.#domains.get(id);
    if (domain?.isActive) await this.#change(id, () => endGuard(this.#deps, domain));
  }

  /** Asks whether the host could run the VM under a lease. */
  fitness(host: string, record: DomainRecord): Promise<Fitness> {
    const { self, copies } = this.#deps;
    return host === self ? copies.fitness(record) : fitnessOf(this.#deps, host, record);
  }

  /** Returns why the host cannot vote; undefined if it can. */
  whyNoVoter(host: string, domain: string): Promise<string | undefined> {
    const { link, nameOf } = this.#deps;
    return link.ask(host, "outlook", { domain }, OUTLOOK_WITHIN_MS).then(
      () => undefined,
      (error) => silenceOf(error, nameOf(host)),
    );
  }

  /**
   * Waits briefly for a lease before an operator starts the VM. If none comes, it throws DOMAIN_GUARDED, and the VM
   * boots later with the next lease. `undrain` needs that: after a shutdown of all hosts it runs before the other
   * voters are up.
   */
  async beforeStart(id: string): Promise<void> {
    const { feed, restarts } = this.#deps;
    const domain = this.#domains.get(id);
    if (!domain?.isHolder) return;
    // Forget the failed boots first: after too many of them, this host does not ask for a lease (see `givesWayTo`).
    restarts.reset(id);
    const hasLease = await domain.until(() => feed.hasLease(id, LEASE_LEFT_MS), ANSWER_WITHIN_MS);
    const record = domain.read?.record;
    restarts.reset(id, { isOwed: !hasLease && record !== undefined && isOffState(record.state) });
    if (hasLease) return;
    const name = record?.name ?? id;
    const adopt = toType`sojourn recover ${name} --adopt --reason TEXT`;
    throw new NodeError("DOMAIN_GUARDED", {
      domain: name,
      reason: "this host has no lease for the VM now; it starts as soon as a majority of its voters answers",
      remedy: `${toType`sojourn show ${name}`} names the voters that are silent; if they are certainly off for good, ${adopt} runs it here without them`,
    });
  }

  /** Tells the voters that an operator has started or stopped the VM. Returns whether a majority confirmed. */
  async told(id: string): Promise<boolean> {
    const domain = this.#domains.get(id);
    if (!domain?.isHolder) return true;
    this.#deps.restarts.reset(id);
    await domain.act();
    const isHeard = (): boolean =>
      isGuarded(domain.state) && (isConfirmed(domain.state) || domain.state.isDisarmed);
    return domain.until(isHeard, ANSWER_WITHIN_MS);
  }

  /** Resolves when the destination of the VM's migration has a lease of its own. */
  async lendLease(id: string, destination: string): Promise<void> {
    const { link, nameOf } = this.#deps;
    if (this.#changing.has(id)) throw new Error("the VM's failover settings are being changed");
    const domain = this.#domains.get(id);
    if (domain === undefined) return;
    domain.lendingTo = destination;
    try {
      await domain.act();
      const { state } = domain;
      if (presentGuard(domain) === undefined || !isGuarded(state)) return;
      if (!domain.isHolder || state.record.claim.heir !== destination)
        throw new Error("this host has no failover lease for the VM, so it cannot hand the VM over");
      const leased = link.ask(destination, "leased", { domain: id }, timesIn(state).suspendMs);
      await leased.catch((cause: unknown) => {
        throw new Error(`${nameOf(destination)} gets no lease from a majority of the VM's voters`, {
          cause,
        });
      });
    } finally {
      domain.lendingTo = undefined;
    }
  }

  /**
   * Returns the generation that an operator's adoption has to exceed; 0 if the VM has no failover. Throws
   * DOMAIN_GUARDED if a majority of the voters answers, and either a lease still lasts or a host is about to be
   * elected. If only the last lease of a silent owner is in the way, waits for its end.
   */
  async beforeAdoption(id: string): Promise<number> {
    const { nameOf, feed, metadata, nowMs } = this.#deps;
    const waitsUntilMs = nowMs() + LAST_LEASE_WITHIN_MS;
    for (;;) {
      const domain = this.#domains.get(id);
      if (domain === undefined || !isGuarded(domain.state) || !domain.isActive) return 0;
      const { claim } = domain.state.record;
      const answers = await this.#outlooks(id, claim);
      // An election raises the claim's generation by at most three.
      const outdone = claim.generation + 3;
      if (domain.isHolder && feed.hasLease(id, 0)) return 0;
      const answering = answers.map(({ host }) => host);
      if (!isMajority(claim.guard, answering)) return outdone;
      // Blank voters elect nobody, and stay blank until a majority of others has answered them.
      const voting = answers.filter(({ isBlank }) => !isBlank).map(({ host }) => host);
      const next = isMajority(claim.guard, voting) ? answers.find((answer) => answer.mayTakeOver) : undefined;
      if (next === undefined && !answers.some(({ isBound, host }) => isBound && host !== claim.owner))
        return outdone;
      if (next === undefined && !answering.includes(claim.owner) && nowMs() < waitsUntilMs) {
        await pause(TICK_MS);
        continue;
      }
      const name = (await metadata.domains.get(id))?.name ?? id;
      const reason = answers.some(({ isBound }) => isBound)
        ? `the lease of ${nameOf(claim.owner)} has not expired yet`
        : `its voters are about to fail it over to ${nameOf(next!.host)}`;
      throw new NodeError("DOMAIN_GUARDED", {
        domain: name,
        reason,
        remedy: `wait half a minute; ${toType`sojourn show ${name}`} says where it runs then`,
      });
    }
  }

  /** Asks the hosts of the VM's failover group what they are about to do. Omits those that do not answer. */
  async #outlooks(id: string, claim: Claim): Promise<(Outlook & { host: string })[]> {
    const { self, link } = this.#deps;
    const ask = (host: string): Promise<Outlook> =>
      host === self ? this.#outlook(id) : link.ask(host, "outlook", { domain: id }, OUTLOOK_WITHIN_MS);
    const all = await Promise.all(
      partiesOf(claim).map((host) =>
        ask(host).then(
          (outlook) => [{ host, ...outlook }],
          () => [],
        ),
      ),
    );
    return all.flat();
  }

  /** Runs `adopt`, in which an operator makes this host the VM's owner. That ends the VM's failover. */
  async adopting<T>(id: string, adopt: () => Promise<T>): Promise<T> {
    const { feed, data } = this.#deps;
    if (!this.#domains.get(id)?.isActive && feed.look(id) === undefined) return adopt();
    const wasHeld = feed.look(id)?.isHeld === true;
    try {
      return await this.#withoutMark(id, adopt);
    } catch (error) {
      // The adoption has failed, and the data process has forgotten that the guest is suspended for lack of a lease.
      // Calling `start` without a lease records that again, so the next lease resumes the guest.
      const isMarked = feed.look(id) !== undefined && this.#domains.get(id)?.isHolder === true;
      if (wasHeld && isMarked)
        await data()
          .domains.start(id, { isUnattended: true })
          .catch(() => undefined);
      throw error;
    }
  }

  #withoutMark<T>(id: string, adopt: () => Promise<T>): Promise<T> {
    const { feed, leases, metadata, self } = this.#deps;
    const domain = this.#domains.get(id);
    return this.#change(id, () =>
      feed.leavingAlone(id, async () => {
        const before = (await metadata.domains.get(id))?.generation ?? 0;
        await leases().unguard(id, { staysSuspended: true });
        try {
          return await adopt();
        } finally {
          const { owner, generation = 0 } = (await metadata.domains.get(id)) ?? {};
          if (owner === self && generation > before)
            await domain?.act({ type: "overrule", owner, generation });
        }
      }),
    );
  }

  /**
   * Tells the owners for which this host votes that it is shutting down, so that their guests are not suspended for
   * lack of a quorum.
   */
  async #sayFarewell(): Promise<void> {
    const { self, link, living } = this.#deps;
    const claims = this.#active.flatMap(({ state }) => state.record?.claim ?? []);
    const owners = new Set(
      claims.filter(({ guard }) => guard.voters.includes(self)).map(({ owner }) => owner),
    );
    const reached = living().filter((host) => owners.has(host));
    await Promise.allSettled(reached.map((host) => link.ask(host, "farewell", {}, FAREWELL_MS)));
  }

  /**
   * Renews the lease before this daemon stops, so that the next daemon has as long as possible to start. Waits only
   * briefly.
   */
  async #renewLast(domain: FailoverDomain): Promise<void> {
    const { feed, nowMs } = this.#deps;
    const { id, state } = domain;
    if (!isGuarded(state) || !domain.isHolder || !feed.hasLease(id, 0)) return;
    const { renewMs, suspendMs } = timesIn(state);
    const wantedMs = nowMs() + suspendMs;
    // The `leased` callback (see `#add`) passes the new lease to the fencing process.
    domain.askNow().catch(() => undefined);
    await domain.until(() => (feed.look(id)?.lease.suspendAtMs ?? 0) >= wantedMs, renewMs / 2);
  }

  async #change<T>(id: string, work: () => Promise<T>): Promise<T> {
    return this.#changes.run(async () => {
      this.#changing.add(id);
      try {
        this.#wake();
        return await work();
      } finally {
        this.#changing.delete(id);
      }
    });
  }

  #add(id: string, record: GuardRecord | undefined): FailoverDomain {
    const { self, feed } = this.#deps;
    const isFit = (domain: FailoverDomain): boolean =>
      feed.isFit(domain) && givesWayTo(this.#deps, domain) === undefined;
    const deps = { ...this.#deps, isFit, leased: () => void feed.feed() };
    const domain = new FailoverDomain(deps, id, start(self, record, { nowMs: this.#startedAtMs }));
    this.#domains.set(id, domain);
    return domain;
  }

  #of(id: string): FailoverDomain {
    const known = this.#domains.get(id);
    if (known === undefined && this.#domains.size >= DOMAINS_MAX)
      throw new Error(`that host is a failover voter for ${DOMAINS_MAX} VMs already, which is the limit`);
    return known ?? this.#add(id, undefined);
  }

  get #active(): FailoverDomain[] {
    return [...this.#domains.values()].filter(({ isActive }) => isActive);
  }

  #wake(): void {
    if (!this.#isRunning || this.#timer !== undefined) return;
    const patiences = this.#active.map(({ state }) => state.record?.claim.guard.patience ?? 1);
    this.#timer = setTimeout(() => this.#tick(), tickMsOf(patiences));
  }

  #tick(): void {
    const { feed, restarts, upkeep, promises } = this.#deps;
    const active = this.#active;
    this.#timer = undefined;
    for (const domain of active) {
      domain.tick();
      if (!this.#changing.has(domain.id)) restarts.tend(domain);
      upkeep.tend(domain);
      this.#yieldToOperator(domain);
    }
    promises.tend(active);
    if (feed.hasMarks || active.some(({ isHolder, isHeir }) => isHolder || isHeir)) void feed.feed();
    else if (active.length === 0 && this.#changing.size === 0) return;
    this.#wake();
  }

  /**
   * Ends the VM's failover if an operator has adopted the VM on a host outside its failover group. Two conditions
   * apply: this host's journal names that host as the owner, and a majority of the voters has just answered without a
   * newer claim.
   */
  #yieldToOperator(domain: FailoverDomain): void {
    const { id, state, read } = domain;
    if (!isGuarded(state) || state.record.claim.owner !== state.self || state.round === undefined) return;
    const { claim } = state.record;
    const adopter = adopterOf(this.#deps, id, claim);
    if (
      adopter === undefined ||
      read?.journal?.owner !== adopter.host ||
      partiesOf(claim).includes(adopter.host)
    )
      return;
    const { heard, request } = state.round;
    const isFresh = this.#deps.nowMs() - request.sentAtMs <= timesIn(state).renewMs;
    if (!isMajority(claim.guard, heard) || !isFresh) return;
    domain
      .act({ type: "overrule", owner: adopter.host, generation: read.journal.generation })
      .catch(() => undefined);
  }

  async #invited(by: string, id: string, guard: GuardName): Promise<void> {
    const { metadata, self, claimants, nameOf, nowMs } = this.#deps;
    const record = await metadata.domains.get(id);
    const [claimant] = claimants(id);
    const isOwn = record?.owner === self;
    const isOthers = claimant !== undefined && claimant.host !== by && claimant.generation >= guard.born;
    if (isOwn || isOthers)
      throw new Error(`that host's records say that ${nameOf(isOwn ? self : claimant!.host)} has the VM`);
    const [domain, invitation] = [this.#of(id), { domain: id, guard, by }];
    // The VM may have come to the inviting host a moment ago.
    const endMs = nowMs() + OBJECTION_MS + OUTLOOK_WITHIN_MS;
    while (!(await domain.mayInvite(by))) {
      if (!this.#isRunning || nowMs() >= endMs)
        throw new Error(`that host cannot confirm that ${nameOf(by)} has the VM`);
      await pause(INVITER_CHECK_MS);
    }
    await metadata.guards.invite(invitation);
    domain.invitation = invitation;
  }

  async #leased(id: string): Promise<void> {
    const { feed } = this.#deps;
    const domain = this.#of(id);
    const hasLease = (): boolean => {
      const { state } = domain;
      return (
        isGuarded(state) &&
        domain.isHeir &&
        isConfirmed(state) &&
        feed.hasLease(id, timesIn(state).suspendMs / 2)
      );
    };
    // The owner's request that names this host as the heir (the migration's destination) may still be on its way.
    await domain.until(() => domain.isHeir, TIMES.suspendMs);
    const { suspendMs } = isGuarded(domain.state) ? timesIn(domain.state) : TIMES;
    if (!(await domain.until(hasLease, suspendMs))) throw new Error("it has no failover lease for the VM");
  }

  async #outlook(id: string): Promise<Outlook> {
    const { nowMs, copies, feed, metadata, self } = this.#deps;
    const isOwn = (await metadata.domains.get(id))?.owner === self;
    const isLeaseless = isOwn && feed.look(id) === undefined;
    const state = this.#domains.get(id)?.state;
    if (state === undefined || !isGuarded(state)) return { isBound: false, mayTakeOver: false, isLeaseless };
    // On the owner, skip the check of the copy: it needs the data process, which may hang.
    const copy = isOwn ? undefined : await copies.now(id, state.record.claim);
    return {
      isLeaseless,
      isBlank: state.record.isBlank,
      isBound: state.record.claim.wish !== "ended" && nowMs() < state.boundUntilMs,
      mayTakeOver:
        copy !== undefined && "generation" in copy && mayTakeOver(state, { copy: copy.generation }),
    };
  }
}
