/** Asks the operator's hook whether a migration may begin. */

import { NodeError } from "../../../errors/errors.ts";
import type { HookFacts } from "../../hooks/hooks.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";

/** Throws MIGRATION_FAILED if the hook `pre-migrate` refuses. */
export async function askPreMigrate(
  { hooks, hostName }: Pick<OutgoingDeps, "hooks" | "hostName">,
  facts: HookFacts,
): Promise<void> {
  const result = await hooks.run("pre-migrate", facts);
  if (result.outcome !== "failed") return;
  const reason = `the hook pre-migrate refused the migration: ${result.reason}`;
  throw new NodeError("MIGRATION_FAILED", { domain: facts.name, host: hostName, reason });
}
