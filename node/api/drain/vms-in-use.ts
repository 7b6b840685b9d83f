/** Finds the backups, exports and test boots that a migration would end: it ends those of its VM on both hosts. */

import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";

const ANSWER_MS = 15_000;
/** An answer serves all migrations that begin within this time, because a host limits the rate of requests. */
const KEPT_MS = 500;

export class VmsInUse {
  readonly #deps: ApiDeps;
  readonly #answers = new Map<string, Promise<readonly string[]>>();

  constructor(deps: ApiDeps) {
    this.#deps = deps;
  }

  /**
   * Names the work that a migration between this host and `other` would end; undefined if there is none. Throws like
   * `FarReader.read` if `other` does not answer: it may answer the migration a moment later.
   */
  async endedByMove(
    { domain, name }: { domain: string; name: string },
    other: string,
  ): Promise<string | undefined> {
    for (const host of [this.#deps.self, other]) {
      if ((await this.#on(host)).includes(domain))
        return `a backup, export or test boot of ${name} on ${hostNameOf(this.#deps, host)}`;
    }
    return undefined;
  }

  #on(host: string): Promise<readonly string[]> {
    const known = this.#answers.get(host);
    if (known !== undefined) return known;
    const answer = this.#ask(host).finally(() =>
      setTimeout(() => this.#answers.delete(host), KEPT_MS).unref(),
    );
    this.#answers.set(host, answer);
    return answer;
  }

  async #ask(host: string): Promise<readonly string[]> {
    const { self, data, reader } = this.#deps;
    if (host === self) return (await data().status.transfers()).read;
    return (await reader.read(host, { method: "vms-in-use", params: {} }, ANSWER_MS)).domains;
  }
}
