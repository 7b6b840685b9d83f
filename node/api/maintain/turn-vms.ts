/** Stores how this host's turn has found the VMs, so that any later daemon can put them back. */

import { join } from "node:path";
import { z } from "zod";
import { JsonFile } from "../../system/json-file.ts";
import type { ApiDeps } from "../deps.ts";
import type { OwnVm } from "./objections.ts";

const Ids = z.array(z.string());

/** Version 0.5.0 writes only the first two fields. */
const Found = z.object({
  run: z.string(),
  /** The VMs that were on. */
  domains: Ids,
  /** Those of them that were not paused. */
  running: Ids.optional(),
  /** The VMs that an earlier drain had moved away, and that the turn leaves there. */
  staying: Ids.default([]),
  /** The host was drained after the plan was made, and stays in maintenance. */
  staysDrained: z.boolean().default(false),
  /** The VMs that a drain of another host has shut down, until they have been started. */
  drained: Ids.default([]),
  /** For each VM: the hosts to which it was replicated. */
  replicas: z.record(z.string(), Ids).default({}),
  /** Notes on the VMs, for the run's last message. */
  notes: z.array(z.string()).default([]),
});
export type Found = z.infer<typeof Found>;

export class TurnVms {
  readonly #file: JsonFile<Found>;

  constructor({ dataDir, log }: Pick<ApiDeps, "dataDir" | "log">) {
    this.#file = new JsonFile(join(dataDir, "maintain-vms.json"), {
      schema: Found,
      empty: nothingIn(""),
      onDamage: (error) =>
        log.warn("the list of the VMs that left for maintenance cannot be read", { error }),
    });
  }

  has(run: string): boolean {
    return this.#file.read().run === run;
  }

  of(run: string): Readonly<Found> {
    return this.has(run) ? this.#file.read() : nothingIn(run);
  }

  change(run: string, edit: (found: Readonly<Found>) => Partial<Found>): Promise<void> {
    return this.#file.change(() => ({ ...this.of(run), ...edit(this.of(run)) }));
  }

  /** Adds VMs of this host that are on. A migration freezes its guest, so a moving VM keeps the state that is known. */
  add(run: string, on: readonly OwnVm[]): Promise<void> {
    const { domains: known } = this.of(run);
    const vms = on.filter(({ id, migration }) => migration === undefined || !known.includes(id));
    const ids = new Set(vms.map(({ id }) => id));
    const isPaused = ({ state, migration }: OwnVm): boolean =>
      state === "suspended" && migration === undefined;
    return this.change(run, ({ domains, running = domains, staying, replicas }) => ({
      domains: [...new Set([...domains, ...ids])],
      running: [
        ...running.filter((id) => !ids.has(id)),
        ...vms.filter((vm) => !isPaused(vm)).map(({ id }) => id),
      ],
      staying: staying.filter((id) => !ids.has(id)),
      replicas: { ...replicas, ...Object.fromEntries(vms.map((vm) => [vm.id, replicaHostsOf(vm)])) },
    }));
  }
}

function replicaHostsOf({ protection = [] }: OwnVm): string[] {
  return protection.map(({ host }) => host);
}

function nothingIn(run: string): Found {
  return Found.parse({ run, domains: [] });
}
