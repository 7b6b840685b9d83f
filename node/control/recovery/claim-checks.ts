/**
 * Schedules checks for takeovers of this host's VMs by other hosts. A VM is checked periodically and after each update
 * about it. Without updates, even a thousand VMs cost almost nothing.
 */

import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { Semaphore } from "../../../storage/queues.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";

export type ClaimChecksDeps = {
  metadata: Pick<Metadata, "domains">;
  clock: Clock;
  log: Log;
  /** Checks a VM. Returns the time until it must be checked again, unless there is news of it earlier. */
  check(domain: string): Promise<number>;
  /** Like `check` for many VMs, with few messages. Leaves out those that have to be checked one by one. */
  checkAll(domains: readonly string[]): Promise<ReadonlyMap<string, number>>;
};

const CHECK_EVERY_MS = 10_000;
/** Limits concurrent checks: at the daemon's start all VMs are due, and users' requests must not wait behind them. */
const CHECKS_AT_ONCE_MAX = 8;

export class ClaimChecks {
  readonly #deps: ClaimChecksDeps;
  readonly #checking = new Map<string, Promise<void>>();
  /** For each VM: the time until which it needs no check. */
  readonly #quietUntilMs = new Map<string, number>();
  /** VMs that wait for a regular check. */
  readonly #due = new Set<string>();
  readonly #slots = new Semaphore(CHECKS_AT_ONCE_MAX);
  #timer: NodeJS.Timeout | undefined;
  #isStopped = false;

  constructor(deps: ClaimChecksDeps) {
    this.#deps = deps;
  }

  async start(): Promise<void> {
    this.#timer = setInterval(() => void this.checkDue(), CHECK_EVERY_MS);
    await this.checkDue();
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    clearInterval(this.#timer);
    await Promise.all(this.#checking.values());
  }

  /** Checks the VM now, because there is news of it. */
  heard(domain: string): void {
    this.#quietUntilMs.delete(domain);
    if (this.#isStopped || this.#checking.has(domain)) return;
    const check = this.#check(domain)
      .catch((error: unknown) =>
        this.#deps.log.warn("the ownership of a VM could not be checked", { domain, error }),
      )
      .finally(() => this.#checking.delete(domain));
    this.#checking.set(domain, check);
  }

  async #check(domain: string): Promise<void> {
    this.#quietUntilMs.set(domain, 0);
    const quietMs = await this.#deps.check(domain);
    // `heard` deletes the entry. If it did so during this check, the result may be outdated: leave the VM due.
    if (this.#quietUntilMs.has(domain)) {
      this.#quietUntilMs.set(domain, this.#deps.clock.nowMs() + quietMs);
    }
  }

  /** Checks the VMs that have not been checked lately, or whose last check left a claim open. */
  async checkDue(): Promise<void> {
    const nowMs = this.#deps.clock.nowMs();
    const ids = (await this.#deps.metadata.domains.list()).map(({ id }) => id);
    const known = new Set(ids);
    for (const id of this.#quietUntilMs.keys()) if (!known.has(id)) this.#quietUntilMs.delete(id);
    this.#checkAll(ids.filter((id) => (this.#quietUntilMs.get(id) ?? 0) <= nowMs));
  }

  /** Checks these VMs now, because this host has just connected with a host that may have adopted them. */
  met(domains: readonly string[]): void {
    for (const id of domains) this.#quietUntilMs.delete(id);
    this.#checkAll(domains);
  }

  /** Checks the VMs in one batch, and then singly those that the batch left open. Skips VMs already being checked. */
  #checkAll(domains: readonly string[]): void {
    const free = domains.filter((id) => !this.#due.has(id) && !this.#checking.has(id));
    if (free.length === 0 || this.#isStopped) return;
    for (const id of free) {
      this.#due.add(id);
      this.#quietUntilMs.set(id, 0);
    }
    void this.#quietTimesOf(free).then((quietMs) => {
      const nowMs = this.#deps.clock.nowMs();
      for (const id of free) {
        const ms = quietMs.get(id);
        if (ms === undefined) void this.#slots.run(() => this.#checkOne(id));
        else {
          this.#due.delete(id);
          // If news of the VM came meanwhile, its entry is no longer 0. Then discard the result, which may be outdated.
          const isNews = this.#checking.has(id) || this.#quietUntilMs.get(id) !== 0;
          if (!isNews) this.#quietUntilMs.set(id, nowMs + ms);
        }
      }
    });
  }

  async #quietTimesOf(domains: readonly string[]): Promise<ReadonlyMap<string, number>> {
    try {
      return await this.#deps.checkAll(domains);
    } catch (error) {
      if (!this.#isStopped)
        this.#deps.log.warn("the ownership of this host's VMs could not be checked", { error });
      return new Map();
    }
  }

  async #checkOne(id: string): Promise<void> {
    this.#due.delete(id);
    this.heard(id);
    await this.#checking.get(id);
  }
}
