/** Runs weeks with libvirt. Starting three hosts costs more than a week, so each site is cleared and used again. */

import { isOver } from "../../../../node/contract/maintain-words.ts";
import { messageOf } from "../../../../protocol/errors.ts";
import { eventually, Fault, type FaultKind } from "../fault.ts";
import { HOSTS } from "../model.ts";
import { command } from "../steps.ts";
import type { Outcome, Plan } from "../week.ts";
import { Operator } from "./operator.ts";
import { type Programs, Site } from "./site.ts";
import { runWeek } from "./week.ts";

export type LibvirtSitesOptions = Programs & { known: ReadonlySet<FaultKind>; say(text: string): void };

export class LibvirtSites {
  /** How many sites were started. */
  started = 0;
  readonly #options: LibvirtSitesOptions;
  readonly #idle: Site[] = [];

  constructor(options: LibvirtSitesOptions) {
    this.#options = options;
  }

  /** With `keepsLogs`, a week that fails has a folder with its logs. */
  async run(plan: Plan, { keepsLogs }: { keepsLogs: boolean }): Promise<Outcome & { logs?: string }> {
    if (this.#idle.length === 0) this.started++;
    const site = this.#idle.pop() ?? (await Site.start(this.#options));
    const operator = new Operator(site, this.#options.known);
    const outcome = await runWeek(operator, plan);
    const logs = keepsLogs && outcome.fault !== undefined ? site.keepLogs(outcome.transcript) : undefined;
    try {
      await clear(operator, { hasFailed: outcome.fault !== undefined });
      this.#idle.push(site);
    } catch (error) {
      this.#options.say(`These hosts are not used again: ${messageOf(error)}`);
      await site.stop();
    }
    return { ...outcome, ...(logs !== undefined && { logs }) };
  }

  async stop(): Promise<void> {
    for (const site of this.#idle.splice(0)) await site.stop();
  }
}

/** Removes the VM from all hosts. Throws if the site is not as new afterwards. */
async function clear(operator: Operator, { hasFailed }: { hasFailed: boolean }): Promise<void> {
  const { site, model } = operator;
  const { id, owner, down } = model;
  // A fault point may still hold the daemon's work.
  if (hasFailed && down !== owner) {
    await site.cluster.host(owner).kill9();
    await site.cluster.host(owner).start();
  }
  if (down !== undefined) await site.powerOn(down);
  await site.cluster.formed();
  const runs = await site.call(owner, "maintenance-runs", {});
  if (!runs.every(isOver)) throw new Error("a maintenance run is not over");
  for (const host of model.drained) await site.call(host, "maintenance", { on: false });
  for (const host of model.placement.labelled)
    await site.call(host, "label-host", { labels: { site: null } });
  await eventually(async () => {
    for (const host of new Set([owner, ...HOSTS])) {
      // Both fail on a host that has nothing of the VM. The check below decides.
      for (const args of id === undefined ? [] : [`destroy ${id} --purge --only-copy`, `purge ${id}`])
        await site.type(host, command(host, args).words);
      const libvirt = site.libvirt(host);
      for (const { uuid } of await libvirt.domains()) {
        await libvirt.destroy(uuid);
        await libvirt.undefine(uuid);
      }
    }
    for (const host of HOSTS) {
      const left = [...(await site.call(host, "list", {})), ...(await site.call(host, "left-over", {}))];
      if (left.length > 0) throw new Fault("not-done", `${host} still has ${JSON.stringify(left)}`);
    }
  }, 10_000);
  site.removeFiles();
}
