/**
 * Measures how long two hosts wait for each other's answers on their control connection, for example while a migration
 * fills the link between them, and counts how often one suspects the other.
 *
 * Each host has a small domain that does nothing. The other host asks for the map of its disk, which only the domain's
 * host knows.
 */

import type { CheckedClient } from "../../harness/checked-client.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { until } from "../../harness/waiting.ts";

/** A host answers at most this many questions of another one for a long time (`METHODS` in `far-reading.ts`). */
const ASK_EVERY_MS = 200;

type Resident = { readonly name: string; readonly memoryBytes: number; readonly config: string };

/** `doubts`: how often a host suspected the other one, or believed it dead. */
export type Questions = { answersMs: number[]; doubts: number };

export class Questioner {
  readonly #clients: readonly CheckedClient[];
  /** By client: the name of the domain that is on the other host. */
  readonly #domains: readonly string[];
  #doubts = 0;

  private constructor(clients: readonly CheckedClient[], domains: readonly string[]) {
    this.#clients = clients;
    this.#domains = domains;
  }

  /** Creates the domains. Resolves when each host has heard of the other's. */
  static async start(
    hosts: readonly [ClusterHost, ClusterHost],
    { name, ...resident }: Resident,
  ): Promise<Questioner> {
    const names = hosts.map((host) => `${name}-${host.name}`);
    const vbds = [{ name: "disk", sizeBytes: 1 << 20 }];
    for (const [index, host] of hosts.entries())
      await host.call("create", { name: names[index]!, hypervisor: "wasm", ...resident, vbds });
    const clients = await Promise.all(hosts.map((host) => host.connect()));
    const questioner = new Questioner(clients, names.toReversed());
    for (const client of clients) {
      const onEvent = questioner.#note.bind(questioner);
      client.call("watch", {}, { onEvent }).catch(() => undefined);
    }
    await until("the hosts answer each other", () =>
      Promise.all(clients.map((_, index) => questioner.#ask(index))).catch(() => undefined),
    );
    return questioner;
  }

  /** Lets the hosts ask each other until `work` has ended. A question does not wait for the answer to the one before. */
  async beside<T>(work: Promise<T>): Promise<{ result: T; questions: Questions }> {
    const answers: Promise<number>[] = [];
    const doubtsBefore = this.#doubts;
    const timer = setInterval(() => {
      for (const index of this.#clients.keys()) answers.push(this.#ask(index));
    }, ASK_EVERY_MS);
    try {
      const result = await work;
      clearInterval(timer);
      return {
        result,
        questions: { answersMs: await Promise.all(answers), doubts: this.#doubts - doubtsBefore },
      };
    } finally {
      clearInterval(timer);
    }
  }

  async stop(): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
  }

  async #ask(index: number): Promise<number> {
    const askedAtMs = performance.now();
    await this.#clients[index]!.call("map", { domain: this.#domains[index]!, cells: 1 });
    return performance.now() - askedAtMs;
  }

  #note(event: { kind: string; to?: string }): void {
    if (event.kind === "member" && event.to !== "alive") this.#doubts += 1;
  }
}
