/**
 * Finds the failovers that no operator has acknowledged yet. A VM's owner, voters and replica hosts share their
 * acknowledgements, so acknowledging on one of them is enough. All other hosts ask the owner.
 */

import { toType } from "../../../protocol/command-text.ts";
import { partiesOf } from "../../../protocol/failover/claim.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { DomainRow, StatusProblem } from "../../contract/api.ts";
import type { Acknowledgements } from "../acknowledgements.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";
import { type Failover, failoverOf, failoverText } from "./failovers.ts";
import { ToldFailovers } from "./told-failovers.ts";

type Deps = Pick<ApiDeps, "self" | "failover" | "placements" | "membership" | "recovery" | "reader">;

/** Timeout for other hosts' answers. It is short because `status` is called often. */
const ANSWER_MS = 2_000;
const ANSWERS_KEPT_MS = 2_000;
/** A signed ownership history is fetched again after this long if the VM's host did not answer. */
const RETRY_MS = 30_000;
/** How long to report the failovers of earlier Sojourn versions, which do not support acknowledgements. */
const EARLIER_SHOWN_MS = 7 * 24 * 3_600_000;

type Lookup = { generation: number; retryAtMs: number; failover: Promise<Failover | undefined> };

export class FailoverNotices {
  readonly #deps: Deps;
  readonly #acknowledgements: Acknowledgements;
  readonly #told: ToldFailovers;
  readonly #lookups = new Map<string, Lookup>();
  readonly #answers = new AnswerCache(ANSWERS_KEPT_MS, () => performance.now());

  constructor(deps: Deps, acknowledgements: Acknowledgements) {
    this.#deps = deps;
    this.#acknowledgements = acknowledgements;
    this.#told = new ToldFailovers(deps);
  }

  /** Like `open`, for all VMs of the cluster. */
  async ofCluster(): Promise<Failover[]> {
    const { claims } = this.#deps.failover;
    const [own, told] = await Promise.all([this.open(), this.#told.open((domain) => claims.has(domain))]);
    const open = await this.#unacknowledged(told);
    return [...own, ...open.map((failover): Failover => ({ ...failover, isTold: true }))];
  }

  /** Returns the last failover of each VM whose failover group this host knows, unless it is acknowledged. */
  async open(): Promise<Failover[]> {
    // Skip VMs still in term 1 of their first failover group: they have had no election, and so no failover.
    const claims = [...this.#deps.failover.claims].filter(
      ([, { term, guard }]) => term > 1 || guard.number > 1,
    );
    if (claims.length === 0) return [];
    const signal = AbortSignal.timeout(ANSWER_MS);
    const found = await Promise.all(
      claims.map(([domain]) => untilAborted(this.#last(domain), signal).catch(() => undefined)),
    );
    const open = await this.#unacknowledged(found.filter((failover) => failover !== undefined));
    const ids = new Set(open.map(({ domain }) => domain));
    const hosts = new Set(claims.flatMap(([domain, claim]) => (ids.has(domain) ? partiesOf(claim) : [])));
    // `status` has to answer on a full disk, too. The notice stays until the acknowledgement can be stored.
    await Promise.allSettled([...hosts].map((host) => this.#learnFrom(host, open)));
    return this.#unacknowledged(open);
  }

  async #unacknowledged(failovers: readonly Failover[]): Promise<Failover[]> {
    const acknowledged = await this.#acknowledgements.all();
    return failovers.filter(
      ({ domain, generation }) => generation > (acknowledged.get(domain)?.failover ?? 0),
    );
  }

  /** Copies another host's acknowledgements of the failovers in `open`. */
  async #learnFrom(host: string, open: readonly Failover[]): Promise<void> {
    const { self, membership, reader } = this.#deps;
    if (host === self || membership.statusOf(host) !== "alive") return;
    // Ignore the error: `status` will name the host as silent.
    const ask = () => reader.read(host, { method: "acknowledged", params: {} }, ANSWER_MS).catch(() => []);
    const told = new Map((await this.#answers.get(host, ask)).map((row) => [row.domain, row.generation]));
    for (const { domain, generation } of open) {
      if (told.get(domain) === generation) await this.#acknowledgements.add(domain, { failover: generation });
    }
  }

  /** Returns the VM's last failover. Fetches its signed ownership history once in each generation. */
  async #last(domain: string): Promise<Failover | undefined> {
    const { placements, recovery } = this.#deps;
    const generation = placements.view(domain)?.claim.generation;
    if (generation === undefined) return void this.#lookups.delete(domain);
    const known = this.#lookups.get(domain);
    if (known?.generation === generation && performance.now() < known.retryAtMs) return known.failover;
    const failover = recovery.custody(domain).then(({ certificates, unreached }) => {
      if (unreached === undefined) lookup.retryAtMs = Infinity;
      const last = certificates.flatMap((certificate) => failoverOf(certificate) ?? []).at(-1);
      const isOld =
        last !== undefined && last.wasUp === undefined && Date.now() - last.atMs > EARLIER_SHOWN_MS;
      return isOld ? undefined : last;
    });
    const lookup: Lookup = { generation, retryAtMs: performance.now() + RETRY_MS, failover };
    this.#lookups.set(domain, lookup);
    return failover;
  }
}

type Facts = { domains: readonly DomainRow[]; failovers?: readonly Failover[]; now: Date };

/** Reports the failovers for `status`, each with the commands that undo and acknowledge it. */
export function failoverNotices({ domains, failovers = [], now }: Facts): StatusProblem[] {
  return failovers.flatMap((failover): StatusProblem[] => {
    const row = domains.find(({ id }) => id === failover.domain);
    if (row === undefined) return [];
    const { name, host, hostName } = row;
    const { from, fromName, isTold } = failover;
    const where = isTold ? ` on ${hostName}` : "";
    const back = `${toType`sojourn migrate ${name} ${fromName}`} on ${hostName} moves it back, once ${fromName} is healthy; `;
    return [
      {
        code: "DOMAIN_RESTARTED",
        isUrgent: true,
        domain: name,
        host: hostName,
        says: failoverText(name, failover, now),
        remedy: `${host === from ? "" : back}${toType`sojourn status --acknowledge ${name}`}${where} ends this notice`,
      },
    ];
  });
}
