/** Asks the operator's hook whether a migration may begin. That comes before its layers and its pre-copy. */

import { messageOf } from "../../../../protocol/errors.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { HookFacts } from "../../hooks/hooks.ts";
import type { MigrationPlace } from "../migration-place.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";

type Deps = Pick<OutgoingDeps, "hooks" | "hostName">;

export class PreMigrate {
  readonly #deps: Deps;
  readonly #facts: HookFacts;
  #isAllowed = false;

  constructor(deps: Deps, { record, names }: MigrationPlace) {
    this.#deps = deps;
    const { domain, migration, generation } = record;
    this.#facts = {
      domain,
      name: names.domain,
      migration,
      from: deps.hostName,
      to: names.to,
      generation: generation + 1,
    };
  }

  /** Runs the hook `pre-migrate`, unless it has allowed this migration already. Throws MIGRATION_FAILED if it refuses. */
  async ask(): Promise<void> {
    if (this.#isAllowed) return;
    const { hooks, hostName: host } = this.#deps;
    const result = await hooks.run("pre-migrate", this.#facts);
    if (result.outcome === "failed") {
      const reason = `the hook pre-migrate refused the migration: ${result.reason}`;
      throw new NodeError("MIGRATION_FAILED", { domain: this.#facts.name, host, reason });
    }
    this.#isAllowed = true;
  }

  /** Call this if the migration ends before its pre-copy. The hook `failed` can then undo what `pre-migrate` has done. */
  failed(error: unknown): void {
    if (this.#isAllowed) void this.#deps.hooks.run("failed", { ...this.#facts, reason: messageOf(error) });
  }
}
