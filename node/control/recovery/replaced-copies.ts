/**
 * Retires this host's copies of lost VMs that a restore has replaced (OWNERSHIP.md §15.10). Such a copy would block the
 * restored VM's name on this host, and a failover could boot it as a duplicate.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { arrivals } from "../../../storage/metadata/journal-queries.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { RecoveryDeps } from "./recovery-deps.ts";

type Deps = Pick<RecoveryDeps, "metadata" | "claimants" | "relativesOf" | "isMember" | "data" | "log">;

const RETRY_MS = 5_000;

export class ReplacedCopies {
  readonly #deps: Deps;
  readonly #queue = new SerialQueue();
  /** The VMs that some host claimed at their last update. A check is needed only when a VM enters or leaves this set. */
  readonly #claimed = new Set<string>();
  #isDue = false;
  #isStopped = false;

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Call this when the placement records of a VM have changed. */
  heard(domain: string): void {
    if (this.#deps.claimants(domain).length === 0) this.#claimed.delete(domain);
    else if (this.#claimed.has(domain)) return;
    else this.#claimed.add(domain);
    this.#queue
      .run(async () => this.#retire(await this.#deps.metadata.domains.ofLineage(domain)))
      // `check` logs the error, and tries again.
      .catch(() => this.check());
  }

  /** Checks all copies in the background, and repeats that until it has succeeded. */
  check(): void {
    if (this.#isDue) return;
    this.#isDue = true;
    this.#queue
      .run(() => this.#retireAll())
      .catch((error: unknown) => {
        this.#deps.log.warn(
          "a restore has replaced a VM, but its old replica here could not be marked as obsolete yet",
          { reason: messageOf(error) },
        );
        setTimeout(() => this.check(), RETRY_MS).unref();
      });
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#queue.idle();
  }

  async #retireAll(): Promise<void> {
    this.#isDue = false;
    if (!this.#isStopped) await this.#retire(await this.#deps.metadata.domains.list());
  }

  async #retire(records: readonly DomainRecord[]): Promise<void> {
    const { claimants, relativesOf, data } = this.#deps;
    if (this.#isStopped) return;
    const copies = records
      .filter(({ state }) => state === "away" || state === "prepared")
      .map(({ id }) => id);
    const replaced = [...new Set([...copies, ...(await this.#strandedArrivals())])].filter(
      (id) => claimants(id).length === 0 && relativesOf(id).length > 0,
    );
    await Promise.all(replaced.map((id) => data().recovery.retire(id)));
  }

  /** Returns the VMs that were arriving from a host which is no member any more. */
  async #strandedArrivals(): Promise<string[]> {
    const { metadata, isMember } = this.#deps;
    return (await arrivals(metadata)).filter(({ source }) => !isMember(source)).map(({ domain }) => domain);
  }
}
