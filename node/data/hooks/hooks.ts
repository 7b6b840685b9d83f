/**
 * Runs an operator's programs at the steps of a migration, for example to update a DNS entry, a tunnel or a route.
 *
 * A hook is an executable file in the hooks folder, named after its step. It gets one JSON object on stdin (`HookFacts`
 * and the hook's name) and must end within `timeoutMs`. Its output is logged. A missing or failing hook changes
 * nothing, except that a failing `pre-migrate` prevents the migration.
 */

import { join } from "node:path";
import { type HookName, strayFiles, warningOfHook } from "../../config/hooks-folder.ts";
import { hookExists, runHook } from "../../system/hooks/run-hook.ts";
import type { Log } from "../../system/log.ts";

export type HookFacts = {
  /** The VM's id and name. */
  domain: string;
  name: string;
  migration: string;
  /** Names or ids of the hosts. */
  from: string;
  to: string;
  /** The number of the VM's generation (its time on one host) that begins at the destination. */
  generation: number;
  /** Why the migration failed; only for the hook `failed`. */
  reason?: string;
};

export type HookOptions = { folder: string; timeoutMs: number };

/** How a hook ended. `absent`: the operator has no such hook. */
export type HookResult = { outcome: "absent" | "done" } | { outcome: "failed"; reason: string };

export class Hooks {
  readonly #log: Log;
  readonly #options: HookOptions;
  /** Files in the hooks folder that are not hooks, and were already logged. */
  readonly #strays = new Set<string>();

  constructor(log: Log, options: HookOptions) {
    this.#log = log;
    this.#options = options;
  }

  /** Runs the hook, if the operator has one, and waits for its end. Never rejects. */
  async run(hook: HookName, facts: HookFacts): Promise<HookResult> {
    const { folder } = this.#options;
    const path = join(folder, hook);
    await this.#warnOfStrays();
    if (!(await hookExists(path))) return { outcome: "absent" };
    const startedAt = performance.now();
    const { reason, output } = await runHook(path, { hook, ...facts }, this.#options);
    const durationMs = Math.round(performance.now() - startedAt);
    const fields = { hook, domain: facts.domain, migration: facts.migration, durationMs, output };
    if (reason === undefined) {
      this.#log.info("hook done", fields);
      return { outcome: "done" };
    }
    this.#log.error("hook failed", { ...fields, path, reason });
    return { outcome: "failed", reason };
  }

  /** Returns why the hook would fail before it has begun, with the remedy; undefined if it can run, or is absent. */
  async whyBroken(hook: HookName): Promise<string | undefined> {
    const { folder } = this.#options;
    const [warning] = (await hookExists(join(folder, hook))) ? await warningOfHook(folder, hook) : [];
    return warning && `${warning.found}: ${warning.remedy}`;
  }

  /** Logs each file that is no hook, once. New files may appear at any time. */
  async #warnOfStrays(): Promise<void> {
    const { folder } = this.#options;
    for (const { name: found, meant } of await strayFiles(folder)) {
      if (this.#strays.has(found)) continue;
      this.#strays.add(found);
      this.#log.warn("a file among the hooks is not run: its name is not that of a hook", {
        folder,
        found,
        ...(meant && { meant }),
      });
    }
  }
}
