/** Asks the hosts with a replica whether they would take a VM over, and keeps their answers for `show` and `status`. */

import type { FailoverDeps } from "./failover-deps.ts";
import type { FailoverDomain } from "./failover-domain.ts";
import type { FailoverLink, TakeoverPromise } from "./failover-link.ts";
import type { OwnCopies } from "./own-copies.ts";

type Deps = Pick<FailoverDeps, "self" | "nowMs" | "living"> & {
  link: Pick<FailoverLink, "ask">;
  copies: Pick<OwnCopies, "promise">;
};

/** `about`: see `#aboutOf`. */
type Answers = { about: string; atMs: number; byHost: ReadonlyMap<string, TakeoverPromise> };

const ANSWER_WITHIN_MS = 1_500;
/** The owner asks this often, and sooner after an obstacle, because most obstacles pass. */
const EVERY_MS = 60_000;
const AFTER_OBSTACLE_MS = 5_000;
/** Other hosts than the owner ask only for `show`. */
const WATCHER_VALID_MS = 5_000;

export class TakeoverPromises {
  readonly #deps: Deps;
  readonly #answers = new WeakMap<FailoverDomain, Answers>();
  readonly #asking = new WeakSet<FailoverDomain>();

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Returns the last answers by host. */
  of(domain: FailoverDomain): Map<string, TakeoverPromise> {
    const answers = this.#answers.get(domain);
    if (answers?.about !== this.#aboutOf(domain)) return new Map();
    const ageMs = this.#deps.nowMs() - answers.atMs;
    if (!domain.isHolder && ageMs > WATCHER_VALID_MS) return new Map();
    const aged = (promise: TakeoverPromise): TakeoverPromise =>
      "obstacle" in promise ? promise : { ...promise, waitsMs: Math.max(0, promise.waitsMs - ageMs) };
    return new Map([...answers.byHost].map(([host, promise]) => [host, aged(promise)]));
  }

  /** Asks again in the background, for each VM of this host for which that is due. */
  tend(domains: readonly FailoverDomain[]): void {
    const living = this.#deps.living();
    for (const domain of domains) {
      if (!domain.isHolder || this.#asking.has(domain) || !this.#isDue(domain, living)) continue;
      this.#asking.add(domain);
      void this.ask(domain).finally(() => this.#asking.delete(domain));
    }
  }

  #isDue(domain: FailoverDomain, living: readonly string[]): boolean {
    const answers = this.#answers.get(domain);
    if (answers?.about !== this.#aboutOf(domain, living)) return true;
    const isHindered = [...answers.byHost.values()].some((promise) => "obstacle" in promise);
    return this.#deps.nowMs() - answers.atMs >= (isHindered ? AFTER_OBSTACLE_MS : EVERY_MS);
  }

  /** Never rejects. */
  async ask(domain: FailoverDomain): Promise<void> {
    const { self, link, copies, living, nowMs } = this.#deps;
    const claim = domain.state.record?.claim;
    if (claim === undefined) return;
    const about = this.#aboutOf(domain);
    const byHost = new Map<string, TakeoverPromise>();
    const askOne = async (host: string): Promise<void> => {
      if (host === self) byHost.set(host, await copies.promise(domain.id, claim));
      else if (!living().includes(host)) byHost.set(host, { obstacle: "it does not answer" });
      else byHost.set(host, await link.ask(host, "promise", { domain: domain.id, claim }, ANSWER_WITHIN_MS));
    };
    await Promise.allSettled(claim.copies.map(askOne));
    this.#answers.set(domain, { about, atMs: nowMs(), byHost });
  }

  /** Changes when earlier answers are void: with the VM's owner, each replica's first point, and a host's loss or return. */
  #aboutOf({ state, read }: FailoverDomain, living = this.#deps.living()): string {
    const { generation, since, copies = [] } = state.record?.claim ?? {};
    return `${generation} ${since} ${copies.map((host) => [host, read?.pointsOf.get(host), living.includes(host)])}`;
  }
}
