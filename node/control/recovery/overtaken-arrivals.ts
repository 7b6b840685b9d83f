/**
 * Ends a migration to this host whose source was lost, once the VM has gone on elsewhere (OWNERSHIP.md §15.4). Its
 * half-received guest would stay for ever, and keep the new owner's recovery points and migrations out.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { arrivals } from "../../../storage/metadata/journal-queries.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { RecoveryDeps } from "./recovery-deps.ts";

type Deps = Pick<RecoveryDeps, "self" | "metadata" | "claimants" | "isAlive" | "isMember" | "data" | "log">;

const RETRY_MS = 5_000;

export class OvertakenArrivals {
  readonly #deps: Deps;
  readonly #queue = new SerialQueue();
  #retry: NodeJS.Timeout | undefined;
  #isDue = false;
  #isStopped = false;

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Looks at all arrivals in the background. Call this when any VM's placement has changed. */
  check(): void {
    if (this.#isDue) return;
    this.#isDue = true;
    this.#queue
      .run(() => this.#endAll())
      .catch((error: unknown) => {
        this.#deps.log.warn("the migration of a VM that has gone on elsewhere could not be ended yet", {
          reason: messageOf(error),
        });
        this.#checkLater();
      });
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    clearTimeout(this.#retry);
    await this.#queue.idle();
  }

  async #endAll(): Promise<void> {
    const { self, metadata, claimants, isAlive, isMember, data } = this.#deps;
    this.#isDue = false;
    if (this.#isStopped) return;
    for (const { domain, migration, source, generation } of await arrivals(metadata)) {
      const others = claimants(domain).filter(({ host }) => host !== self && host !== source);
      if (!others.some((claim) => claim.generation > generation)) continue;
      // The source may yet die, or be revoked.
      this.#checkLater();
      // A living source checks that claim, and ends its migration itself.
      if (!isAlive(source))
        await data().recovery.endReception(domain, { migration, isSourceRevoked: !isMember(source) });
    }
  }

  #checkLater(): void {
    clearTimeout(this.#retry);
    this.#retry = setTimeout(() => this.check(), RETRY_MS).unref();
  }
}
