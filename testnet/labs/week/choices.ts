/** Follows which hosts the operator chose for the VM's replicas, and so where its schedules are after a move. */

import { hostPaths } from "../../../node/config/host-paths.ts";
import { choicesOf } from "../../../node/data/replicas/choices.ts";
import type { Choice } from "../../../protocol/messages.ts";
import { termsAfter } from "../../../protocol/points/moved-schedules.ts";
import type { ClusterHost } from "../../harness/cluster.ts";

/** Stands for a host that was revoked. A new machine may have its name. */
const GONE = "gone";

export class Choices {
  #all: readonly Choice[] = [];

  /** Notes that the operator has named this host in `protect --on`. */
  chose(host: string): void {
    this.#all = this.#all.filter((choice) => choice.host !== host);
  }

  revoked(name: string): void {
    const now = (host: string): string => (host === name ? GONE : host);
    this.#all = this.#all.map(({ host, chosen, home }) => ({ host, chosen: now(chosen), home: now(home) }));
  }

  /** Notes a move of the VM. Returns a function that says where the schedule of one of `hosts` is afterwards. */
  moved(hosts: Iterable<string>, { from, to }: { from: string; to: string }): (host: string) => string {
    if (from === to) return (host) => host;
    const schedules = [...hosts].map((host) => ({ host, everyMs: 1 }));
    const { choices, changes } = termsAfter({ schedules, choices: this.#all }, { from, to, gone: [GONE] });
    this.#all = choices;
    return (host) => changes.find((change) => change.from === host)?.to ?? host;
  }

  /** Takes the choices from the VM's host, after its settings have come from a copy or from a restored folder. */
  async adopt(owner: ClusterHost, vm: { id: string; generation: number }): Promise<void> {
    const members = (await owner.call("members", {})).filter(({ state }) => state !== "revoked");
    const nameOf = (id: string): string => members.find(({ host }) => host === id)?.hostName ?? GONE;
    this.#all = choicesOf({ paths: hostPaths(owner.dataDir) }, vm).map(({ host, chosen, home }) => ({
      host: nameOf(host),
      chosen: nameOf(chosen),
      home: nameOf(home),
    }));
  }
}
