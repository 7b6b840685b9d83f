/**
 * Periodic failover maintenance on a VM's owner: asks whether the hosts with a replica could start the VM, and replaces
 * lost voters.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { Guard } from "../../../protocol/failover/claim.ts";
import { type ChangeDeps, type FailoverRequest, fitnessOf } from "./failover-changes.ts";
import type { FailoverDomain } from "./failover-domain.ts";
import type { Fitness } from "./failover-link.ts";

export type UpkeepDeps = ChangeDeps & { replace(domain: string, wish: FailoverRequest): Promise<void> };

/** A voter that has been silent for this long is replaced, if a living member of the cluster is not a voter yet. */
export const REPLACE_AFTER_MS = 10 * 60_000;
const EVERY_MS = 60_000;

type Kept = { dueAtMs: number; copies: string; fitness: ReadonlyMap<string, Fitness>; heldSinceMs: number };

export class FailoverUpkeep {
  readonly #deps: UpkeepDeps;
  readonly #kept = new Map<string, Kept>();

  constructor(deps: UpkeepDeps) {
    this.#deps = deps;
  }

  /** Returns the host's last answer on whether it could run the VM. */
  fitness(domain: string, host: string): Fitness | undefined {
    return this.#kept.get(domain)?.fitness.get(host);
  }

  tend(domain: FailoverDomain): void {
    const { id, state, isHolder } = domain;
    if (!isHolder || state.record === undefined) return void this.#kept.delete(id);
    const kept = this.#kept.get(id);
    const isDue = kept === undefined || this.#deps.nowMs() >= kept.dueAtMs;
    if (!isDue && kept.copies === state.record.claim.copies.join()) return;
    void this.ask(domain).then(() => this.#replaceLost(domain));
  }

  /** Asks each host with a copy whether it could run the VM, and keeps the answers. Never rejects. */
  async ask({ id, state, read }: FailoverDomain): Promise<void> {
    const { nowMs } = this.#deps;
    const record = read?.record;
    const { copies = [] } = state.record?.claim ?? {};
    const known = this.#kept.get(id) ?? { fitness: new Map(), heldSinceMs: nowMs() };
    const kept: Kept = { ...known, dueAtMs: nowMs() + EVERY_MS, copies: copies.join() };
    this.#kept.set(id, kept);
    if (record === undefined) return;
    const answers = copies.map(async (host) => [host, await fitnessOf(this.#deps, host, record)] as const);
    kept.fitness = new Map(await Promise.all(answers));
  }

  async #replaceLost(domain: FailoverDomain): Promise<void> {
    const { self, living, replace, log, nowMs } = this.#deps;
    const claim = domain.state.record?.claim;
    const heldMs = nowMs() - (this.#kept.get(domain.id)?.heldSinceMs ?? nowMs());
    if (claim === undefined || claim.wish === "ended" || heldMs < REPLACE_AFTER_MS) return;
    const isLost = (host: string): boolean =>
      domain.silenceOf(host).ms >= REPLACE_AFTER_MS && !this.#deps.isExpectedBack?.(host);
    const others = living().toSorted(() => Math.random() - 0.5);
    const voters = withoutLost(claim.guard, {
      isLost,
      spare: [self, ...claim.copies.filter((host) => others.includes(host)), ...others],
    });
    if (voters === undefined) return;
    try {
      await replace(domain.id, { voters, patience: claim.guard.patience });
      log.warn("a lost voter of a VM was replaced", { domain: domain.id, voters });
    } catch (error) {
      log.warn("a lost voter of a VM could not be replaced", {
        domain: domain.id,
        reason: messageOf(error),
      });
    }
  }
}

/**
 * Returns the voters, with each lost one replaced from `spare`; undefined if none is lost, or `spare` has too few
 * hosts.
 */
export function withoutLost(
  { voters }: Pick<Guard, "voters">,
  { isLost, spare }: { isLost(host: string): boolean; spare: readonly string[] },
): string[] | undefined {
  const kept = voters.filter((host) => !isLost(host));
  const next = [...new Set([...kept, ...spare.filter((host) => !voters.includes(host))])].slice(
    0,
    voters.length,
  );
  return kept.length < voters.length && next.length === voters.length ? next : undefined;
}
