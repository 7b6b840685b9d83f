/** Lists the shutdowns in progress. A shutdown may take minutes, so other commands fail instead of waiting for it. */

import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";

/** `isDrain`: `undrain` has to start the VM again. `isOvertaken`: `destroy` was called during the shutdown. */
export type Shutdown = { isDrain: boolean; isOvertaken: boolean; ended: Promise<DomainRecord> };

export class Shutdowns {
  readonly #waiting = new Map<string, Shutdown>();

  of(domain: string): Shutdown | undefined {
    return this.#waiting.get(domain);
  }

  /** Runs `work`, which shuts the guest down, and lists the shutdown until it has ended. */
  begin(
    domain: string,
    isDrain: boolean,
    work: (shutdown: Shutdown) => Promise<DomainRecord>,
  ): Promise<DomainRecord> {
    const { promise, resolve } = Promise.withResolvers<DomainRecord>();
    const shutdown = { isDrain, isOvertaken: false, ended: promise };
    this.#waiting.set(domain, shutdown);
    resolve(work(shutdown).finally(() => this.#waiting.delete(domain)));
    return promise;
  }

  /** Throws DOMAIN_STOPPING if the VM is being shut down. */
  refuse({ id, name }: Pick<DomainRecord, "id" | "name">): void {
    if (this.#waiting.has(id)) throw new NodeError("DOMAIN_STOPPING", { domain: name });
  }
}
