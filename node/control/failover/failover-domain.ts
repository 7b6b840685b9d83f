/**
 * Drives the failover state machine of one VM: feeds it journal facts and the time, stores its record durably, and
 * sends its requests.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { type Claim, compareGuards, isMajority, timesOf } from "../../../protocol/failover/claim.ts";
import { isOwnerSilent } from "../../../protocol/failover/election.ts";
import { type GuardEvent, isActive, isGuarded, step } from "../../../protocol/failover/guard.ts";
import { isHolder } from "../../../protocol/failover/owner.ts";
import {
  type Answer,
  type Facts,
  type GuardState,
  type Request,
  type Send,
  timesIn,
} from "../../../protocol/failover/state.ts";
import {
  isUnguardedOwner,
  isVouchedFor,
  type Knowledge,
  mayBeginGuard,
  mayTell,
} from "../../../protocol/failover/trust.ts";
import type { Invitation } from "../../../storage/metadata/guard-repository.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { type Ballot, isVote, signVote } from "../recovery/votes.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverLink } from "./failover-link.ts";
import { type JournalFacts, readFacts } from "./journal-facts.ts";
import type { OwnCopies } from "./own-copies.ts";

export type FailoverDomainDeps = FailoverDeps & {
  link: Pick<FailoverLink, "request" | "clocks">;
  copies: OwnCopies;
  isFit(domain: FailoverDomain): boolean;
  /** Called after each step of the state machine that renews the lease or changes `isDeposed`. */
  leased(): void;
};

/** Facts from the journal are cached only this long, because changes of schedules and migrations are not reported. */
const FACTS_VALID_MS = 1_000;
const CHECK_EVERY_MS = 50;
/** How long a voter that is shutting down waits for the owner's answer. It keeps granting leases meanwhile. */
export const FAREWELL_MS = 4_000;

export class FailoverDomain {
  readonly id: string;
  readonly #deps: FailoverDomainDeps;
  readonly #queue = new SerialQueue();
  /** For each host: when it last granted this host's request for a lease. */
  readonly #grantedAtMs = new Map<string, number>();
  /** For each voter that has announced its shutdown: when it did. */
  readonly #farewellAtMs = new Map<string, number>();
  #wantsPause = false;
  /** The last request for a lease from another host, and when its next one is due by the wall clock. */
  #lastAsk: { host: string; nextAtMs: number } | undefined;
  /** Voters that have reported a failover group of which this host, the VM's owner, has no record. */
  #vouchers: { guard: Claim["guard"]; hosts: Set<string> } | undefined;
  #state: GuardState;
  #read: JournalFacts | undefined;
  #readAtMs = -Infinity;
  #isTicking = false;
  #isStopped = false;
  invitation: Invitation | undefined;
  /** The destination of the VM's migration, while the migration waits for that host to get a lease. */
  lendingTo: string | undefined;

  constructor(deps: FailoverDomainDeps, id: string, state: GuardState) {
    this.#deps = deps;
    this.id = id;
    this.#state = state;
  }

  get state(): GuardState {
    return this.#state;
  }

  /** The facts that the state machine last read from the journal; undefined before its first step. */
  get read(): JournalFacts | undefined {
    return this.#read;
  }

  get isActive(): boolean {
    return isGuarded(this.#state) && isActive(this.#state);
  }

  get isHolder(): boolean {
    return isGuarded(this.#state) && this.#read !== undefined && isHolder(this.#state, this.#read);
  }

  get isHeir(): boolean {
    return this.#state.record?.claim.heir === this.#deps.self;
  }

  /**
   * Failover is paused: the guest runs without a lease because its voters have shut down, and no host would take over
   * (FAILOVER.md §23.11).
   */
  get isPaused(): boolean {
    return this.#wantsPause && this.#state.isDisarmed;
  }

  /**
   * The journal still names this host as the VM's owner, but another host has taken the VM over by an election or an
   * adoption.
   */
  get isDeposed(): boolean {
    const { self } = this.#deps;
    const [claim, journal] = [this.#state.record?.claim, this.#read?.journal];
    if (claim === undefined || journal?.owner !== self || this.isHeir) return false;
    return claim.owner !== self && claim.since > journal.generation;
  }

  /** Time since `host` last granted this host a lease, or since this process began if it never did. */
  silenceOf(host: string): { ms: number; hasGranted: boolean } {
    const atMs = this.#grantedAtMs.get(host);
    return { ms: this.#deps.nowMs() - (atMs ?? this.#state.startedAtMs), hasGranted: atMs !== undefined };
  }

  /**
   * Notes that a voter shuts down. If no majority is left without it, pauses the failover, and resolves when the voters
   * have agreed to that.
   */
  async farewell(voter: string): Promise<void> {
    if (!this.isHolder || this.#state.record?.claim.guard.voters.includes(voter) !== true) return;
    this.#farewellAtMs.set(voter, this.#deps.nowMs());
    if (this.#hasMajority()) return;
    this.#wantsPause = true;
    await this.act();
    await this.askNow();
    await this.until(() => this.isPaused, FAREWELL_MS);
  }

  /**
   * The wall-clock time at which the next lease request of `owner` was due; undefined if this process has received
   * none.
   */
  silentSinceMs(owner: string): number | undefined {
    return this.#lastAsk?.host === owner ? this.#lastAsk.nextAtMs : undefined;
  }

  /** Whether `host` may invite this host to vote in a new failover group. */
  async mayInvite(host: string): Promise<boolean> {
    return this.#queue.run(async () =>
      mayBeginGuard(this.#state, host, this.#knowledge(await this.#facts())),
    );
  }

  /** Tells the state machine that time has passed. A voter skips this as long as the owner keeps asking for leases. */
  tick(): void {
    const state = this.#state;
    if (this.#isTicking || !isGuarded(state) || !this.isActive) return;
    const isOwn = state.record.claim.owner === state.self || this.isHeir;
    if (!isOwn && !state.record.isBlank && !isOwnerSilent(state, this.#deps.nowMs())) return;
    this.#isTicking = true;
    void this.#quietly({ type: "tick" }).finally(() => {
      this.#isTicking = false;
    });
  }

  /**
   * Reads the journal again, and passes `event` to the state machine. Rejects if the failover record cannot be stored.
   */
  async act(event: GuardEvent = { type: "tick" }): Promise<void> {
    await this.#queue.run(() => {
      this.#readAtMs = -Infinity;
      return this.#step(event);
    });
  }

  /** Asks for a lease now, without waiting for the next regular renewal. */
  async askNow(): Promise<void> {
    await this.#queue.run(() => {
      this.#state = { ...this.#state, askedAtMs: undefined };
      return this.#step({ type: "tick" });
    });
  }

  async answer(from: string, request: Request): Promise<Answer | undefined> {
    const answer = await this.#quietly({ type: "asked", from, request });
    if (answer?.isYes === true && request.type === "ask" && from !== this.#deps.self)
      this.#lastAsk = { host: from, nextAtMs: Date.now() + timesOf(request.claim.guard).renewMs };
    if (answer?.isYes !== true || request.type !== "stand") return answer;
    return { ...answer, signature: signVote(this.#ballot(request, from), this.#deps.sign) };
  }

  /** Waits until `holds` returns true. Resolves with false on a timeout. */
  async until(holds: () => boolean, timeoutMs: number): Promise<boolean> {
    const { nowMs } = this.#deps;
    const endMs = nowMs() + timeoutMs;
    while (!holds()) {
      if (this.#isStopped || nowMs() >= endMs) return false;
      await new Promise((resolve) => setTimeout(resolve, CHECK_EVERY_MS));
    }
    return true;
  }

  stop(): Promise<void> {
    this.#isStopped = true;
    return this.#queue.idle();
  }

  async #quietly(event: GuardEvent): Promise<Answer | undefined> {
    try {
      return await this.#queue.run(() => this.#step(event));
    } catch (error) {
      this.#deps.log.error("the failover state of a VM cannot be read or saved", {
        domain: this.id,
        reason: messageOf(error),
      });
      return undefined;
    }
  }

  async #step(event: GuardEvent): Promise<Answer | undefined> {
    const { metadata, nowMs, log, leased } = this.#deps;
    if (this.#isStopped) return undefined;
    const facts = await this.#facts();
    if (event.type === "asked" && !this.#mayTell(event.from, event.request.claim, facts)) return undefined;
    const before = this.#state;
    const { state, sends, answer } = step(before, event, { nowMs: nowMs(), chance: Math.random(), facts });
    if (state.record !== undefined && state.record !== before.record) {
      await metadata.guards.put({ domain: this.id, ...state.record });
      const { claim, promised, isBlank } = state.record;
      if (claim.owner !== before.record?.claim.owner) await this.#deps.stale.noteOwner(claim.owner);
      const { term, generation, owner, heir, wish } = claim;
      log.info("the failover of a VM has changed", {
        domain: this.id,
        term,
        promised,
        generation,
        owner,
        heir,
        wish,
        isBlank,
      });
    }
    const wasDeposed = this.isDeposed;
    this.#state = state;
    if (
      state.leaseFromMs !== before.leaseFromMs ||
      state.pausedAtMs !== before.pausedAtMs ||
      this.isDeposed !== wasDeposed
    )
      leased();
    for (const send of sends) void this.#send(send);
    return answer;
  }

  /**
   * Whether this host may answer the sender's request. A new group member that this host has not heard of becomes known
   * through the answers to this host's own polls.
   */
  #mayTell(from: string, claim: Claim, facts: Facts): boolean {
    const [state, knows] = [this.#state, this.#knowledge(facts)];
    if (mayTell(state, { from, claim }, knows)) return true;
    if (!isUnguardedOwner(state, facts) || !claim.guard.voters.includes(from)) return false;
    const { guard } = claim;
    const known = this.#vouchers?.guard;
    if (
      known === undefined ||
      compareGuards(known, guard) !== 0 ||
      known.voters.join() !== guard.voters.join()
    )
      this.#vouchers = { guard, hosts: new Set() };
    return isVouchedFor(state, { claim, hosts: [...this.#vouchers!.hosts.add(from)] }, knows);
  }

  #knowledge({ journal, copies }: Facts): Knowledge {
    const { nowMs, published } = this.#deps;
    return { journal, copies, nowMs: nowMs(), published: published(this.id), invitation: this.invitation };
  }

  /** Whether a majority of the voters grants leases, without those that have announced their shutdown. */
  #hasMajority(): boolean {
    const state = this.#state;
    if (!isGuarded(state)) return true;
    const { guard } = state.record.claim;
    const staying = guard.voters.filter((voter) => {
      const grantedAtMs = this.#grantedAtMs.get(voter) ?? -Infinity;
      const isLeaving = grantedAtMs < (this.#farewellAtMs.get(voter) ?? -Infinity) + 2 * FAREWELL_MS;
      return !isLeaving && this.#deps.nowMs() - grantedAtMs < 3 * timesIn(state).renewMs;
    });
    return isMajority(guard, staying);
  }

  async #facts(): Promise<Facts> {
    const { nowMs, copies, isFit } = this.#deps;
    if (this.#read === undefined || nowMs() - this.#readAtMs >= FACTS_VALID_MS) {
      this.#read = await readFacts(this.#deps, this.id);
      this.#readAtMs = nowMs();
    }
    const { record: _record, pointsOf: _pointsOf, staleOn: _staleOn, leavingFor, ...read } = this.#read;
    const state = this.#state;
    if (!this.isHolder || this.#hasMajority()) this.#wantsPause = false;
    const isNamed = leavingFor === this.lendingTo || leavingFor === state.record?.claim.heir;
    const isNeeded = isGuarded(state) && this.isActive && !this.isHolder && isOwnerSilent(state, nowMs());
    const copy = isNeeded ? copies.lately(this.id, state.record.claim) : undefined;
    return {
      ...read,
      movingTo: isNamed ? leavingFor : undefined,
      isFit: isFit(this),
      wantsPause: this.#wantsPause,
      invited: this.invitation?.guard,
      copy: copy !== undefined && "generation" in copy ? copy.generation : undefined,
    };
  }

  async #send({ to, request }: Send): Promise<void> {
    const { self, link, nowMs, log } = this.#deps;
    const state = this.#state;
    if (!isGuarded(state)) return;
    const letter = { domain: this.id, request, timeoutMs: timesIn(state).suspendMs };
    const answer = await (to === self ? this.answer(self, request) : link.request(to, letter));
    if (answer === undefined) return;
    if (answer.isYes && request.type === "ask") this.#grantedAtMs.set(to, nowMs());
    const vote = { host: to, signature: answer.signature ?? "" };
    if (answer.isYes && request.type === "stand" && !isVote(this.#ballot(request, self), vote))
      return log.warn("a failover vote has an invalid signature", { domain: this.id, peer: to });
    // A lease counts from the time its request was sent. Backdate that time if the voter's clock is fast, because its
    // promise then ends early.
    const earlierMs = request.type === "ask" ? link.clocks.earlierMs(to, timesIn(state).promiseMs) : 0;
    const dated = { ...request, sentAtMs: request.sentAtMs - earlierMs };
    await this.#quietly({ type: "answered", from: to, request: dated, answer });
  }

  #ballot({ term, generation, claim }: Extract<Request, { type: "stand" }>, to: string): Ballot {
    return { domain: this.id, term, generation, from: claim.owner, to };
  }
}
