/**
 * Learns of failovers of VMs whose failover group does not include this host. Asks a host once when a VM arrives there,
 * and keeps asking only while that host has an unacknowledged failover.
 */

import { untilAborted } from "../../../storage/queues.ts";
import type { ApiDeps } from "../deps.ts";
import type { Failover } from "./failovers.ts";

type Deps = Pick<ApiDeps, "self" | "placements" | "membership" | "reader">;

/** How long a caller waits for other hosts. It is short because `status` is called often. */
const WAIT_MS = 2_000;
/** A later answer is kept for the next caller. After a start, dialling hundreds of hosts takes many seconds. */
const ANSWER_MS = 30_000;
const ANSWERS_KEPT_MS = 2_000;
/** A host that did not answer is asked again after this long. */
const RETRY_MS = 60_000;

/** A host's cached answer. `arrivals` lists the VMs it had at the time, with their generations and states. */
type Answer = { arrivals: string; againAtMs: number; failovers: Promise<readonly Failover[]> };

export class ToldFailovers {
  readonly #deps: Deps;
  readonly #answers = new Map<string, Answer>();

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Returns the unacknowledged failovers of other hosts' VMs. Skips VMs for which `isKnown` returns true. */
  async open(isKnown: (domain: string) => boolean): Promise<Failover[]> {
    const { self, placements, membership } = this.#deps;
    const moved = placements
      .views()
      .map(({ claim }) => claim)
      .filter(({ domain, host, generation }) => generation > 1 && host !== self && !isKnown(domain));
    const answers = [...Map.groupBy(moved, ({ host }) => host)].map(async ([host, claims]) => {
      if (membership.statusOf(host) !== "alive") return [];
      const arrivals = claims.map(({ domain, generation, state }) => `${domain} ${generation} ${state}`);
      const failovers = await this.#ask(host, arrivals.toSorted().join());
      return failovers.filter(({ domain }) => claims.some((claim) => claim.domain === domain));
    });
    return (await Promise.all(answers)).flat();
  }

  #ask(host: string, arrivals: string): Promise<readonly Failover[]> {
    const known = this.#answers.get(host);
    if (known?.arrivals === arrivals && performance.now() < known.againAtMs) return known.failovers;
    const asked = this.#deps.reader.read(host, { method: "failovers", params: {} }, ANSWER_MS).then(
      (open) => {
        answer.againAtMs = open.length === 0 ? Infinity : performance.now() + ANSWERS_KEPT_MS;
        answer.failovers = Promise.resolve(open);
        return open;
      },
      () => [],
    );
    const failovers = untilAborted(asked, AbortSignal.timeout(WAIT_MS)).catch(() => []);
    const answer: Answer = { arrivals, againAtMs: performance.now() + RETRY_MS, failovers };
    this.#answers.set(host, answer);
    return failovers;
  }
}
