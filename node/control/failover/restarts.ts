/** Boots VMs with failover: on the host that was elected, and again on their own host after a crash or a power cut. */

import { messageOf } from "../../../protocol/errors.ts";
import { electionDue, isGuarded } from "../../../protocol/failover/guard.ts";
import type { Election } from "../../../protocol/failover/state.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverDomain } from "./failover-domain.ts";
import type { LeaseFeed } from "./lease-feed.ts";

export const BOOTS_MAX = 3;
export const BOOTS_WITHIN_MS = 10 * 60_000;
const RETRY_MS = 5_000;
/** Cooldown before this host takes over a VM that it failed to boot. It keeps the VM from bouncing between hosts. */
const UNABLE_FOR_MS = 60 * 60_000;
/** A boot begins only if the lease lasts at least this much longer. */
export const LEASE_LEFT_MS = 3_000;

type Attempts = {
  isBusy: boolean;
  notBeforeMs: number;
  bootsAtMs: number[];
  /** The times of the latest boots that failed before the guest ran. A successful boot clears them. */
  failedAtMs: number[];
  /** The VM has to boot, although its record does not say `crashed`. */
  isOwed: boolean;
  problem: string | undefined;
};

type RestartsDeps = FailoverDeps & { feed: LeaseFeed; passedOver(domain: string): string | undefined };

export class Restarts {
  readonly #deps: RestartsDeps;
  /** Guests start one by one, so that each start sees how much memory the previous guest has taken. */
  readonly #queue = new SerialQueue();
  readonly #attempts = new Map<string, Attempts>();

  constructor(deps: RestartsDeps) {
    this.#deps = deps;
  }

  /**
   * `problem`: why the last attempt has failed. `isExhausted`: the VM has been booted too often to try again now.
   * `isUnable`: its guest did not even start here, so another host may do better.
   */
  look(domain: string): { problem: string | undefined; isExhausted: boolean; isUnable: boolean } {
    const { problem, bootsAtMs = [], failedAtMs = [] } = this.#attempts.get(domain) ?? {};
    const allWithin = (times: readonly number[], ms: number): boolean =>
      times.filter((atMs) => this.#deps.nowMs() - atMs < ms).length >= BOOTS_MAX;
    return {
      problem,
      isExhausted: allWithin(bootsAtMs, BOOTS_WITHIN_MS),
      isUnable: allWithin(failedAtMs, UNABLE_FOR_MS),
    };
  }

  /** Starts to adopt the VM if this host was elected, or to boot it if it is down here. Does not wait for either. */
  tend(domain: FailoverDomain): void {
    const { nowMs, log } = this.#deps;
    const { id } = domain;
    // Forget the failed boots once the VM runs here, for example after a migration to this host.
    if (domain.isHolder && domain.read?.record?.state === "running")
      this.#attempts.get(id)?.failedAtMs.splice(0);
    if (this.#due(domain) === undefined) return;
    const attempts = this.#of(id);
    if (attempts.isBusy || nowMs() < attempts.notBeforeMs) return;
    attempts.isBusy = true;
    void this.#restart(domain, attempts)
      .catch((error: unknown) => {
        attempts.problem = messageOf(error);
        attempts.notBeforeMs = nowMs() + RETRY_MS;
        log.error("a VM with failover could not be restarted", { domain: id, reason: attempts.problem });
      })
      .finally(() => {
        attempts.isBusy = false;
      });
  }

  async #restart(domain: FailoverDomain, attempts: Attempts): Promise<void> {
    // Copy the disks before taking a turn, so that other VMs do not wait for it.
    if (this.#due(domain) !== "boot") await this.#deps.data().recovery.setPointsAside(domain.id);
    await this.#queue.run(async () => {
      await domain.act();
      const due = this.#due(domain);
      if (due !== undefined)
        await (due === "boot" ? this.#boot(domain.id, attempts) : this.#adopt(domain, due, attempts));
      attempts.problem = undefined;
      await domain.act();
    });
  }

  /** Forgets the VM's earlier boots. Call it when an operator starts or stops the VM. */
  reset(domain: string, { isOwed = false } = {}): void {
    Object.assign(this.#of(domain), { bootsAtMs: [], failedAtMs: [], isOwed, problem: undefined });
  }

  #of(domain: string): Attempts {
    const fresh = {
      isBusy: false,
      notBeforeMs: 0,
      bootsAtMs: [],
      failedAtMs: [],
      isOwed: false,
      problem: undefined,
    };
    if (!this.#attempts.has(domain)) this.#attempts.set(domain, fresh);
    return this.#attempts.get(domain)!;
  }

  #due({ id, state, read, isHolder }: FailoverDomain): Election | "boot" | undefined {
    if (!isGuarded(state) || !isHolder || read === undefined) return undefined;
    if (!this.#deps.feed.hasLease(id, LEASE_LEFT_MS)) return undefined;
    const election = electionDue(state, read);
    if (election !== undefined || read.journal?.owner !== state.self) return election;
    const isDown = read.record?.state === "crashed" || this.#attempts.get(id)?.isOwed === true;
    return isDown && read.leavingFor === undefined && !this.look(id).isExhausted ? "boot" : undefined;
  }

  async #adopt(domain: FailoverDomain, election: Election, attempts: Attempts): Promise<void> {
    const { data, nameOf, living, log } = this.#deps;
    const { id } = domain;
    const silentSinceMs = domain.silentSinceMs(election.from);
    const voters = election.votes.map(({ host }) => nameOf(host)).join(", ");
    const reason = `the lease of ${nameOf(election.from)} had expired; ${voters} voted`;
    attempts.isOwed = true;
    const passedOver = this.#deps.passedOver(id);
    const word = {
      reason,
      user: "the voters",
      heard: election.generation - 1,
      rival: undefined,
      election,
      ...(passedOver !== undefined && { passedOver }),
      wasUp: living().includes(election.from),
      ...(silentSinceMs !== undefined && { silentSinceMs }),
    };
    const { did } = await data().recovery.adopt(id, word);
    attempts.isOwed = false;
    log.warn("a VM with failover was restarted here", { domain: id, did, reason });
  }

  async #boot(id: string, attempts: Attempts): Promise<void> {
    const { data, mayRun, nowMs, log } = this.#deps;
    await mayRun(id);
    attempts.bootsAtMs = [...attempts.bootsAtMs, nowMs()].slice(-BOOTS_MAX);
    try {
      await data().domains.start(id, { isUnattended: true });
    } catch (error) {
      attempts.failedAtMs = [...attempts.failedAtMs, nowMs()].slice(-BOOTS_MAX);
      throw error;
    }
    Object.assign(attempts, { isOwed: false, failedAtMs: [] });
    log.warn("a VM with failover was booted again", { domain: id });
  }
}
