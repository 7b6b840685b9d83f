/** Runs the probes of all networks of this host, once a second (NETWORKS.md). */

import type { Part } from "../../../../protocol/networks/records.ts";
import type { LinkState } from "../../switch/link-plan.ts";
import { ExitWatch } from "./exit-watch.ts";
import { PathWatch } from "./path-watch.ts";

export type NetworkProbesDeps = {
  links(network: string): readonly LinkState[];
  nameOf(host: string): string;
};

export class NetworkProbes {
  readonly #deps: NetworkProbesDeps;
  readonly #exits = new Map<string, ExitWatch>();
  readonly #paths = new Map<string, PathWatch>();
  #lastFindings = "[]";

  constructor(deps: NetworkProbesDeps) {
    this.#deps = deps;
  }

  /** `before`: what this host has published last about the network. */
  exitOf(network: string, before: Part | undefined): ExitWatch {
    if (!this.#exits.has(network)) this.#exits.set(network, new ExitWatch(before));
    return this.#exits.get(network)!;
  }

  endExit(network: string): void {
    this.#exits.get(network)?.close();
    this.#exits.delete(network);
  }

  pathOf(network: string): PathWatch {
    const { links, nameOf } = this.#deps;
    if (!this.#paths.has(network))
      this.#paths.set(network, new PathWatch({ links: () => links(network), nameOf }));
    return this.#paths.get(network)!;
  }

  /** Ends the probes of all other networks. */
  keepOnly(parts: readonly Part[]): void {
    for (const watches of [this.#exits, this.#paths])
      for (const [network, watch] of watches) {
        if (parts.some(({ id }) => id === network)) continue;
        watch.close();
        watches.delete(network);
      }
  }

  /** Returns whether a finding has changed. The probes count ticks, so a daemon that was paused blames no cable. */
  tick(): boolean {
    const watches = [...this.#exits.values(), ...this.#paths.values()];
    for (const watch of watches) watch.tick();
    const before = this.#lastFindings;
    this.#lastFindings = JSON.stringify(watches.map(({ findings }) => findings));
    return this.#lastFindings !== before;
  }
}
