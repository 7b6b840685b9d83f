/**
 * Passes this host's leases to the data process, which passes them to the fencing process. Also has the data process
 * write or remove each VM's lease mark: the file that says that the VM needs a lease on this host.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { isGuarded, isOver, type Lease, leaseOf } from "../../../protocol/failover/guard.ts";
import { timesIn } from "../../../protocol/failover/state.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { LeaseStatus } from "../../ipc/lease-side.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverDomain } from "./failover-domain.ts";

export type LeaseFeedDeps = FailoverDeps & {
  domains: ReadonlyMap<string, FailoverDomain>;
};

export class LeaseFeed {
  readonly #deps: LeaseFeedDeps;
  readonly #queue = new SerialQueue();
  /**
   * Changes of lease marks have their own queue, because they wait for disks and hypervisors. If renewals waited behind
   * them, the leases could expire, and all of this host's VMs with failover would be suspended.
   */
  readonly #markQueue = new SerialQueue();
  /** The lease state of each VM that needs a lease here; undefined until the data process has first answered. */
  #looks: ReadonlyMap<string, LeaseStatus> | undefined;
  /** `feed` does not change the marks of these VMs, because a command is doing that (see `leavingAlone`). */
  readonly #leftAlone = new Set<string>();
  #answeredAtMs: number;
  #bypassedAtMs = 0;
  /** When the renewal was sent that the data process has not answered yet. */
  #askedAtMs: number | undefined;
  #next: Promise<void> | undefined;
  #nextMarks: Promise<void> | undefined;

  constructor(deps: LeaseFeedDeps) {
    this.#deps = deps;
    this.#answeredAtMs = deps.nowMs();
  }

  /** True if any VM needs a lease on this host, or if the data process has not answered yet. */
  get hasMarks(): boolean {
    return this.#looks === undefined || this.#looks.size > 0;
  }

  look(domain: string): LeaseStatus | undefined {
    return this.#looks?.get(domain);
  }

  /** Whether the fencing process has a lease for the VM that lasts for at least `forMs`. */
  hasLease(domain: string, forMs: number): boolean {
    return (this.look(domain)?.lease.suspendAtMs ?? 0) - this.#deps.nowMs() >= forMs;
  }

  /** How long the VM's guest may still run. */
  leaseMsOf(domain: string): number {
    const { bypass, nowMs } = this.#deps;
    const untilMs = Math.max(this.look(domain)?.lease.suspendAtMs ?? 0, bypass.extendedUntilMs(domain));
    return Math.max(0, untilMs - nowMs());
  }

  /**
   * False if leases do not reach the fencing process any more. The guest does not run then, and another host should
   * take over.
   */
  isFit({ id, state }: FailoverDomain): boolean {
    if (!isGuarded(state)) return true;
    const look = this.look(id);
    const isRefused =
      look?.problem !== undefined && look.isHeld && look.lease.endAtMs < (leaseOf(state)?.endAtMs ?? 0);
    const isNeeded = look !== undefined || state.record.claim.owner === state.self;
    // An extension is of no use to a guest that is suspended or ended, because only the data process can let it run.
    const isRunning = look !== undefined && !look.isHeld && !this.#deps.bypass.wasEnded(id);
    const reachedAtMs = Math.max(this.#answeredAtMs, isRunning ? this.#bypassedAtMs : 0);
    return !isRefused && (!isNeeded || this.#deps.nowMs() - reachedAtMs < timesIn(state).endMs);
  }

  /** Sends the present leases to the data process, and updates the marks. Never rejects. */
  feed(): Promise<void> {
    this.#updateBypass();
    const renew = (): Promise<void> => {
      this.#next = undefined;
      return this.#renew();
    };
    const fitMarks = (): Promise<void> => {
      this.#nextMarks = undefined;
      return this.#fitMarks();
    };
    this.#next ??= this.#queue
      .run(renew)
      .then(() => (this.#nextMarks ??= this.#markQueue.run(fitMarks)))
      .catch((error: unknown) =>
        this.#deps.log.debug("the data process takes no leases", { reason: messageOf(error) }),
      );
    return this.#next;
  }

  /**
   * Runs `work`, which changes the VM's mark, and keeps `feed` from changing that mark meanwhile. Calls `feed`
   * afterwards.
   */
  async leavingAlone<T>(domain: string, work: () => Promise<T>): Promise<T> {
    this.#leftAlone.add(domain);
    try {
      await this.#queue.idle();
      await this.#markQueue.idle();
      return await work();
    } finally {
      this.#leftAlone.delete(domain);
      await this.feed();
      await this.feed();
    }
  }

  get #leased(): FailoverDomain[] {
    return [...this.#deps.domains.values()].filter((domain) => domain.isHolder || domain.isHeir);
  }

  get #leases(): ({ domain: string } & Lease)[] {
    return this.#leased.flatMap(({ id, state }) => {
      const lease = leaseOf(state);
      return lease === undefined ? [] : [{ domain: id, ...lease }];
    });
  }

  #updateBypass(): void {
    const { bypass, domains, nowMs } = this.#deps;
    const valid = this.#leases.filter(({ domain }) => !domains.get(domain)?.isDeposed);
    const leases = Object.fromEntries(valid.map(({ domain, ...lease }) => [domain, lease]));
    const silentMs = this.#askedAtMs === undefined ? 0 : nowMs() - this.#askedAtMs;
    if (bypass.update(leases, { silentMs })) this.#bypassedAtMs = nowMs();
  }

  /**
   * Sends the leases to the data process, and revokes those of VMs that another host has taken over. A revoked lease
   * has normally expired already, but not if this host's clock stood still, as on a host that is itself a VM and was
   * paused.
   */
  async #renew(): Promise<void> {
    const { domains, leases, nowMs } = this.#deps;
    const revoked = [...(this.#looks?.keys() ?? [])]
      .filter((id) => domains.get(id)?.isDeposed)
      .map((domain) => ({ domain, suspendAtMs: 0, endAtMs: 0 }));
    const answer = leases().renew([...this.#leases, ...revoked]);
    this.#askedAtMs = nowMs();
    const looks = await answer.finally(() => {
      this.#askedAtMs = undefined;
    });
    this.#looks = new Map(looks.map((look) => [look.domain, look]));
    this.#answeredAtMs = nowMs();
  }

  /** Writes the marker file of each VM that needs a lease on this host, and removes all other marker files. */
  async #fitMarks(): Promise<void> {
    const { log } = this.#deps;
    const [leased, looks] = [this.#leased, [...(this.#looks?.values() ?? [])]];
    const needed = new Set(leased.map(({ id }) => id));
    const changes = [
      ...leased
        .filter(({ id }) => this.look(id) === undefined)
        .map((domain) => [domain.id, () => this.#mark(domain)] as const),
      ...looks
        .filter(({ domain }) => !needed.has(domain))
        .map(({ domain }) => [domain, () => this.#unmark(domain)] as const),
    ];
    for (const [domain, change] of changes) {
      if (this.#leftAlone.has(domain)) continue;
      await change().catch((error: unknown) =>
        log.warn("a VM could not be registered with the fencing process", {
          domain,
          reason: messageOf(error),
        }),
      );
    }
  }

  async #mark(domain: FailoverDomain): Promise<void> {
    const { data, leases, nowMs, self } = this.#deps;
    const { id, state, read } = domain;
    const found = await data().recovery.find(id);
    if (found === undefined || !isGuarded(state) || !(domain.isHolder || domain.isHeir)) return;
    // An owner that has no lease yet passes an expired one, so its guest is suspended until the first lease.
    const none: Lease = { suspendAtMs: nowMs(), endAtMs: nowMs() + timesIn(state).renewMs };
    const lease = leaseOf(state) ?? (read?.journal?.owner === self ? none : undefined);
    if (lease !== undefined) await leases().guard(found.description, lease, { isOn: true });
  }

  /** Removes the VM's lease mark. If another host was elected, the mark stays until this host has given the VM up. */
  async #unmark(id: string): Promise<void> {
    const { domains, leases, metadata, self } = this.#deps;
    const journal = await metadata.domains.get(id);
    const domain = domains.get(id);
    if (domain?.isHolder || domain?.isHeir || this.#leftAlone.has(id)) return;
    const state = domain?.state;
    // A lease mark without a failover record means that the daemon died while it turned failover on, before it told any
    // voter.
    const isFree =
      state !== undefined && isGuarded(state) ? isOver(state, { journal }) : journal?.owner === self;
    await (isFree ? leases().unguard(id) : leases().forget(id));
  }
}
