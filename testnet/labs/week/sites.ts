/** Runs weeks on sites that it starts when they are needed, and uses again if a week leaves them as new. */

import type { FaultKind } from "./fault.ts";
import { type Programs, Site } from "./site.ts";
import { type Outcome, type Plan, Week } from "./week.ts";

export type SitesOptions = Programs & { known: ReadonlySet<FaultKind> };

export class Sites {
  /** How many sites were started. */
  started = 0;
  canFill = true;
  readonly #options: SitesOptions;
  readonly #idle: Site[] = [];

  constructor(options: SitesOptions) {
    this.#options = options;
  }

  /** With `keepsLogs`, a week that fails has a folder with its logs. */
  async run(plan: Plan, { keepsLogs }: { keepsLogs: boolean }): Promise<Outcome & { logs?: string }> {
    const site = this.#idle.pop() ?? (await this.#start());
    const week = await Week.begin(site, this.#options.known);
    const outcome = await week.run(plan);
    const logs = keepsLogs && outcome.fault !== undefined ? site.keepLogs(outcome.transcript) : undefined;
    if (outcome.fault === undefined && (await week.clear())) this.#idle.push(site);
    else await site.stop();
    return { ...outcome, ...(logs !== undefined && { logs }) };
  }

  async stop(): Promise<void> {
    for (const site of this.#idle.splice(0)) await site.stop();
  }

  async #start(): Promise<Site> {
    const site = new Site();
    this.started++;
    await site.start(this.#options);
    this.canFill = site.canFill;
    return site;
  }
}
