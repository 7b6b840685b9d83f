/**
 * Checks and mends a replica while its VM's host is silent, in the time that a takeover has to wait anyway (CHECKS.md
 * §24.8). It stores no result, because it is seldom complete: damage that stays is marked in the sums.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { SerialQueue, untilAborted } from "../../../storage/queues.ts";
import type { DataDeps } from "../deps.ts";
import type { Reach } from "./check-runs.ts";
import { ReplicaCheck, type ReplicaCheckDeps } from "./replica-check.ts";
import { type Pass, unrecordedPass } from "./stored-copy.ts";

type Deps = ReplicaCheckDeps & DataDeps<"log"> & { reach(domain: string, signal: AbortSignal): Reach };
type Begun = { generation: number; idle: NodeJS.Timeout; knownDamage: Promise<void>; ended: Promise<void> };

/** The check ends this long after the last `begin`: the owner is back, or a host has taken over. */
const IDLE_MS = 15_000;
/** The timeout for fetching blocks from another host. Short, because the VM is down. */
const FETCH_MS = 4_000;

export class TakeoverChecks {
  readonly #deps: Deps;
  readonly #stopping: AbortSignal;
  readonly #begun = new Map<string, Begun>();
  /** One replica is read at a time, which leaves the drive to the guests that boot. */
  readonly #queue = new SerialQueue();

  constructor(deps: Deps, stopping: AbortSignal) {
    this.#deps = deps;
    this.#stopping = stopping;
  }

  /** Starts the check, or extends its time. Resolves after the attempt to repair already known damage. */
  async begin(domain: string): Promise<void> {
    const { metadata, self } = this.#deps;
    const record = await metadata.domains.get(domain);
    if (record === undefined || record.owner === self) return;
    const { generation } = record;
    const last = this.#begun.get(domain);
    if (last?.generation !== generation) {
      const unwanted = new AbortController();
      const idle = setTimeout(() => {
        unwanted.abort(new Error("no takeover is waiting for this check"));
        if (this.#begun.get(domain)?.idle === idle) this.#begun.delete(domain);
      }, IDLE_MS).unref();
      const pass = this.#passOf(domain, AbortSignal.any([this.#stopping, unwanted.signal]));
      const check = new ReplicaCheck(this.#deps, record, pass, { compares: false });
      const knownDamage = check.mendMarked();
      const ended = this.#conclude(
        domain,
        pass,
        knownDamage.then(() => this.#queue.run(() => check.run())),
      );
      this.#begun.set(domain, { generation, idle, knownDamage, ended });
    } else last.idle.refresh();
    // Ignore the error: the damage then stays marked, and the takeover reports it.
    await untilAborted(this.#begun.get(domain)!.knownDamage, AbortSignal.timeout(2 * FETCH_MS)).catch(
      () => undefined,
    );
  }

  async idle(): Promise<void> {
    await Promise.all([...this.#begun.values()].map(({ ended }) => ended));
  }

  #passOf(domain: string, signal: AbortSignal): Pass {
    const reach = this.#deps.reach(domain, signal);
    return {
      ...unrecordedPass(reach, signal),
      fetch: (blocks) =>
        untilAborted(reach.fetch(blocks), AbortSignal.timeout(FETCH_MS)).catch(() => new Map()),
    };
  }

  async #conclude(
    domain: string,
    { links, tally: { findings } }: Pass,
    checking: Promise<void>,
  ): Promise<void> {
    const { log } = this.#deps;
    await checking.catch((error: unknown) =>
      log.info("the check before a takeover has ended early", { domain, reason: messageOf(error) }),
    );
    if (findings.length > 0) log.warn("the check before a takeover has found damage", { domain, findings });
    await links.close();
  }
}
